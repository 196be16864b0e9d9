# An HTTP server on port 80. For `METHOD /STORE/ID`, it responds with the output of `sh HANDLER METHOD STORE ID`.
my ($handler) = @ARGV;
$SIG{TERM} = sub { exit };
socket(S, 2, 1, 0) && setsockopt(S, 1, 2, 1) && bind(S, pack('S n x12', 2, 80)) && listen(S, 99) or die $!;
while (1) {
    accept(C, S) or next;
    1 while waitpid(-1, 1) > 0;
    if (fork) { close C; next }
    close S;
    my @request = <C> =~ m{^(\w+) /(\w*)/?(\d*) } or exit;
    while (<C>) { last if /^\r?$/ }
    my $body = `/bin/sh $handler @request`;
    my $status = $? ? '500 Internal Server Error' : '200 OK';
    syswrite(C, "HTTP/1.1 $status\r\nContent-Length: ${\length $body}\r\nConnection: close\r\n\r\n$body");
    exit;
}
