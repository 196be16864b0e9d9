"""Manages a RabbitMQ queue that is bound to the exchange of the same name. Usage: bind NAME KEY [LENGTH] | drain NAME"""
import json
import sys

import pika

action, name, *rest = sys.argv[1:]
queue = name.replace(".", "-")
with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1")) as connection:
    channel = connection.channel()
    if action == "bind":
        if not name.startswith("amq."):
            channel.exchange_declare(name, "topic", durable=True)
        limit = {"x-max-length": int(rest[1]), "x-overflow": "reject-publish"} if rest[1:] else {}
        channel.queue_declare(queue, durable=True, arguments=limit)
        channel.queue_bind(queue, name, rest[0])
    else:
        while body := channel.basic_get(queue, auto_ack=True)[2]:
            print(json.loads(body)["subject"])
