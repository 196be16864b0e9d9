"""The servers and the gRPC client of the route proofs. Messages are plain bytes, so no generated code is needed."""

import http.server
import pathlib
import queue
import socket
import ssl
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import grpc

CHAIN, KEY = (pathlib.Path(__file__).with_name(name) for name in ("chain.pem", "key.pem"))
STREAMS = 40


class Page(http.server.BaseHTTPRequestHandler):
    """Shows the machine's name and the request."""

    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/plain")
        self.send_header("Access-Control-Allow-Headers", "authorization")
        self.end_headers()
        self.wfile.write(f"{socket.gethostname()} served {self.path}\n{self.headers}".encode())

    do_OPTIONS = do_GET


def unary(request, context):
    if request == b"fail":
        context.abort(grpc.StatusCode.NOT_FOUND, "no such thing")
    if request == b"hang":
        time.sleep(600)
    context.set_trailing_metadata([("length", str(len(request)))])
    return request


def serve():
    methods = {
        "Unary": grpc.unary_unary_rpc_method_handler(unary),
        "Chat": grpc.stream_stream_rpc_method_handler(lambda requests, _: (it.upper() for it in requests)),
    }
    # A low stream limit and a short connection age, which the ingress must hide from clients.
    options = [("grpc.max_concurrent_streams", 20), ("grpc.max_connection_age_ms", 1000)]
    handlers = [grpc.method_handlers_generic_handler("Echo", methods)]
    server = grpc.server(ThreadPoolExecutor(2 * STREAMS), handlers, options=options)
    server.add_insecure_port("0.0.0.0:50051")
    server.add_secure_port("0.0.0.0:50052", grpc.ssl_server_credentials([(KEY.read_bytes(), CHAIN.read_bytes())]))
    server.start()
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(CHAIN, KEY)
    # Skips the server's DNS lookup of its own name.
    socket.getfqdn = str
    web = http.server.ThreadingHTTPServer(("", 8443), Page)
    web.socket = tls.wrap_socket(web.socket, server_side=True)
    web.serve_forever()


def connect(host, secure=False):
    options = [("grpc.default_authority", host), ("grpc.enable_http_proxy", 0)]
    if not secure:
        return grpc.insecure_channel("ipv4:127.0.0.1:80", options)
    options.append(("grpc.ssl_target_name_override", host))
    return grpc.secure_channel("ipv4:127.0.0.1:443", grpc.ssl_channel_credentials(CHAIN.read_bytes()), options)


def check(channel):
    echo = channel.unary_unary("/Echo/Unary")
    large = bytes(range(256)) * 12_000
    response, call = echo.with_call(large, timeout=60)
    assert response == large and ("length", str(len(large))) in call.trailing_metadata()
    error = echo.future(b"fail", timeout=60).exception()
    assert (error.code(), error.details()) == (grpc.StatusCode.NOT_FOUND, "no such thing"), error

    inputs = [queue.Queue() for _ in range(STREAMS)]
    chats = [channel.stream_stream("/Echo/Chat")(iter(it.get, None), timeout=60) for it in inputs]
    for word in (b"one", b"two"):
        for sender, chat in zip(inputs, chats):
            sender.put(word)
            assert next(chat) == word.upper()
        end = time.monotonic() + 1.5
        while time.monotonic() < end:
            assert echo(word, timeout=60) == word
    chats.pop().cancel()
    for sender in inputs:
        sender.put(None)
    assert all(not list(chat) and chat.code() == grpc.StatusCode.OK for chat in chats)


def run_client():
    check(connect("plain.localhost"))
    check(connect("secure.localhost", secure=True))
    hasty = connect("hasty.localhost")
    error = hasty.unary_unary("/Echo/Unary").future(b"hang", timeout=40).exception()
    assert error.code() == grpc.StatusCode.UNAVAILABLE and "504" in error.details(), error


if __name__ == "__main__":
    {"serve": serve, "call": run_client}[sys.argv[1]]()
