# An HTTP server that counts its requests in a file. Arguments: PORT FILE.
# It loads no modules, so its image needs only the interpreter. The constants are those of Linux on x86-64 and ARM64.
my ($AF_INET, $SOCK_STREAM, $SOL_SOCKET, $SO_REUSEADDR) = (2, 1, 1, 2);
my ($O_RDWR, $O_CREAT, $O_DSYNC) = (2, 0100, 010000);
my ($DIGITS, $HEAD_BYTES_MAX) = (20, 4096);
my ($port, $path) = @ARGV;
$SIG{PIPE} = 'IGNORE';

mkdir($path =~ s{/[^/]*$}{}r);
sysopen(my $file, $path, $O_RDWR | $O_CREAT | $O_DSYNC) or die "failed to open $path: $!";
sysread($file, my $count, $DIGITS);
open(my $hostname, '<', '/proc/sys/kernel/hostname') or die "failed to read the host name: $!";
chomp(my $host = <$hostname>);

socket(my $listener, $AF_INET, $SOCK_STREAM, 0) or die "failed to create a socket: $!";
setsockopt($listener, $SOL_SOCKET, $SO_REUSEADDR, 1);
bind($listener, pack('S n x12', $AF_INET, $port)) && listen($listener, 128) or die "failed to listen on $port: $!";

# The count is on disk before the response is sent, so no client sees a number twice.
sub respond {
    my ($socket, $head) = @_;
    sysseek($file, 0, 0);
    syswrite($file, sprintf('%0*d', $DIGITS, $count += 1)) == $DIGITS or die "failed to write $path: $!";
    my $body = $head =~ m{^GET /metrics } ? "requests $count\n" : "$count $host\n";
    my $headers = "Content-Type: text/plain\r\nConnection: close\r\nContent-Length: " . length($body);
    syswrite($socket, "HTTP/1.1 200 OK\r\n$headers\r\n\r\n$body");
}

my %clients;
while (1) {
    my $ready = '';
    vec($ready, $_, 1) = 1 for fileno($listener), keys %clients;
    select($ready, undef, undef, undef) > 0 or next;
    for my $fd (grep { vec($ready, $_, 1) } keys %clients) {
        my $client = $clients{$fd};
        my $length = length $client->{head};
        my $received = sysread($client->{socket}, $client->{head}, $HEAD_BYTES_MAX - $length, $length);
        next if $received && $client->{head} !~ /\r\n\r\n/;
        respond($client->{socket}, $client->{head}) if $received && $client->{head} =~ /^GET /;
        delete $clients{$fd};
    }
    if (vec($ready, fileno($listener), 1) && accept(my $socket, $listener)) {
        $clients{fileno $socket} = { socket => $socket, head => '' };
    }
}
