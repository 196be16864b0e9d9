"""A mail relay with optional STARTTLS that refuses one mailbox, and a webhook that throttles its first request."""
import ssl
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

from aiosmtpd.controller import Controller


class Relay:
    async def handle_RCPT(self, _server, _session, envelope, address, _options):
        if address.startswith("gone@"):
            return "550 no such user"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _server, session, envelope):
        print("encrypted" if session.ssl else "plain", "mail for", *envelope.rcpt_tos, flush=True)
        return "250 OK"


class Webhook(BaseHTTPRequestHandler):
    times = []

    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        self.times.append(time.monotonic())
        if len(self.times) == 2:
            print("retried", "in time" if self.times[1] - self.times[0] >= 5 else "too early", flush=True)
        self.send_response(429 if len(self.times) == 1 else 200)
        self.send_header("Retry-After", "5")
        self.end_headers()


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("cert.pem", "key.pem")
# The test host's own address, because sinks skip STARTTLS on 127.0.0.1.
Controller(Relay(), hostname="10.77.0.1", port=25, server_hostname="relay", tls_context=context, ready_timeout=60).start()
webhook = HTTPServer(("127.0.0.1", 8025), Webhook)
print("relay ready", flush=True)
webhook.serve_forever()
