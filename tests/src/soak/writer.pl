# Appends to a new journal on each volume under /v, and then reports the volume's content to the monitor.
my ($tenant, $address, $port, $gettimeofday) = @ARGV;
my $SYNCED_APPEND = 0x1441;
$SIG{TERM} = sub { exit };
$| = 1;
socket(my $socket, 2, 2, 0) or die "socket: $!";
my $monitor = pack("SnC4x8", 2, $port, split(/\./, $address));
open(my $mounts, "/proc/mounts") or die "mounts: $!";
my %journals = map { m{ /v/(\S+) } ? ($1, int(rand(1e12))) : () } <$mounts>;
my ($process, %written, %verified) = int(rand(1e12));

sub record { sprintf("%07d\n", $_[0]) }

sub intact_records {
    my ($path) = @_;
    open(my $file, $path) or return 0;
    seek($file, 8 * $verified{$path}, 0);
    my $line;
    $verified{$path}++ while ($line = <$file>) eq record($verified{$path});
    send($socket, "damaged $path", 0, $monitor) if length $line;
    $verified{$path} + 0;
}

for (my $turn = 0; ; $turn++) {
    print "line-$process-$turn\n" if $turn % 32 == 0;
    while (my ($volume, $id) = each %journals) {
        sysopen(my $file, "/v/$volume/$id", $SYNCED_APPEND) or die "open: $!";
        syswrite($file, record($written{$id}++)) == 8 or die "write: $!";
        syscall($gettimeofday + 0, my $time = "\0" x 16, 0);
        my $now_ms = sprintf("%d%06d", unpack("qq", $time)) =~ s/...$//r;
        opendir(my $directory, "/v/$volume") or die "list: $!";
        my @content = map { "$_:" . intact_records("/v/$volume/$_") } grep { /^\d+$/ } readdir($directory);
        send($socket, "$tenant $volume $id $written{$id} $now_ms @content", 0, $monitor);
    }
    select(undef, undef, undef, 0.25);
}
