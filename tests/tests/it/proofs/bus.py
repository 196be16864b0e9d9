"""Follows and steers a cluster through its broker. Prints the answers to its commands, then the event of the last one."""
import json
import sys

import pika

channel = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1")).channel()
events, answers = (channel.queue_declare("", exclusive=True).method.queue for _ in range(2))
channel.queue_bind(events, "smartnode", "event.create-tenant")
channel.queue_declare("smartnode.commands", durable=True)


def take(queue):
    for method, _, body in channel.consume(queue, auto_ack=True, inactivity_timeout=60):
        channel.cancel()
        return body.decode() if method else sys.exit("nothing has come")


order = {"token": sys.argv[1], "method": "POST", "path": "/v1/tenants", "body": {"name": "by-bus"}}
invalid = [("large", " " * 5_000_000), ("a", "<html>")]
for name, body in [*invalid, ("b", json.dumps({**order, "token": "wrong"})), ("c", json.dumps(order)), ("c", json.dumps(order))]:
    properties = pika.BasicProperties(message_id=name, reply_to=answers, headers={"trace": [1]}, priority=1, app_id="proof")
    channel.basic_publish("", "smartnode.commands", body, properties)
    print(take(answers))
print(take(events))
