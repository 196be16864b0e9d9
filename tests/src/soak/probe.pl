# Runs before writer.pl in the machines of a chaos run, and starts the processes that the oracles observe.
{
    my $name = shift(@ARGV);
    my $run = int(rand(1e12));
    my ($SO_REUSEADDR, $SO_BROADCAST, $MSG_DONTWAIT) = (2, 6, 64);
    sub socket_address { pack("SnC4x8", 2, $_[1], split(/\./, $_[0])) }
    sub repeat_in_child { return if fork() // die "fork: $!"; $_[0]->() while 1 }
    my $monitor = socket_address($ARGV[1], $ARGV[2]);
    $SIG{PIPE} = "IGNORE";

    socket(my $udp, 2, 2, 0) or die "socket: $!";
    setsockopt($udp, 1, $SO_BROADCAST, 1);
    bind($udp, socket_address("0.0.0.0", 9)) or die "bind: $!";
    repeat_in_child(sub { send($udp, "heartbeat $name $run", 0, $monitor); select(undef, undef, undef, 0.05) });
    repeat_in_child(sub { my $sender; send($udp, "contact $name $sender", 0, $monitor) if recv($udp, $sender, 99, 0) });
    # Both tenants use this subnet.
    my @neighbours = map { socket_address($_, 9) } "255.255.255.255", map { "10.9.0.$_" } 2 .. 12;
    repeat_in_child(sub { send($udp, $name, $MSG_DONTWAIT, $_) for @neighbours; sleep 1 }) if $name =~ /web|spy/;

    socket(my $listener, 2, 1, 0) or die "socket: $!";
    setsockopt($listener, 1, $SO_REUSEADDR, 1);
    bind($listener, socket_address("0.0.0.0", 80)) or die "bind: $!";
    listen($listener, 99);
    repeat_in_child(sub { my $client; syswrite($client, $name) if accept($client, $listener) });
}
