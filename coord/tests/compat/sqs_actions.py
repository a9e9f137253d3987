"""Checks every SQS action with boto3, on one node. Usage: .ci/sqs"""

import hashlib
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from harness import expect, running, wait_until
from sqs_harness import WithSqs, error_of

# Longer than any run, so that no message comes back by itself.
HIDDEN = {"VisibilityTimeout": "3600"}


def md5(data: bytes) -> str:
    return hashlib.md5(data).hexdigest()


def attributes_md5(attributes: dict[str, Any]) -> str:
    def field(data: bytes) -> bytes:
        return len(data).to_bytes(4, "big") + data

    encoded = b""
    for name, value in sorted(attributes.items()):
        encoded += field(name.encode()) + field(value["DataType"].encode())
        if "BinaryValue" in value:
            encoded += b"\x02" + field(value["BinaryValue"])
        else:
            encoded += b"\x01" + field(value["StringValue"].encode())
    return md5(encoded)


class Queue:
    """Calls actions with this queue's URL."""

    def __init__(self, sqs: Any, name: str, **attributes: str) -> None:
        self.sqs = sqs
        self.url = sqs.create_queue(QueueName=name, Attributes=HIDDEN | attributes)["QueueUrl"]

    def __getattr__(self, action: str) -> Any:
        return lambda **parameters: getattr(self.sqs, action)(QueueUrl=self.url, **parameters)

    def attributes(self) -> dict[str, str]:
        return self.get_queue_attributes(AttributeNames=["All"])["Attributes"]

    def counts(self) -> list[int]:
        """Returns how many messages are ready, in flight and delayed."""
        attributes = self.attributes()
        return [int(attributes[f"ApproximateNumberOfMessages{kind}"]) for kind in ("", "NotVisible", "Delayed")]

    def receive(self, **parameters: Any) -> list[Any]:
        defaults = {"MaxNumberOfMessages": 10, "MessageSystemAttributeNames": ["All"]}
        return self.receive_message(**defaults | parameters).get("Messages", [])

    def wait_for_message(self) -> Any:
        messages: list[Any] = []

        def arrived() -> bool:
            messages.extend(self.receive(WaitTimeSeconds=20, MaxNumberOfMessages=1))
            return bool(messages)

        wait_until("a message arrives", arrived)
        return messages[0]


def bodies(messages: list[Any]) -> list[str]:
    return [message["Body"] for message in messages]


def management(sqs: Any) -> None:
    urls = [sqs.create_queue(QueueName=f"list-{n}", tags={"n": str(n)})["QueueUrl"] for n in range(5)]
    expect("the URL", urls[0], f"{sqs.meta.endpoint_url}/000000000000/list-0")
    expect("the same queue", sqs.create_queue(QueueName="list-0")["QueueUrl"], urls[0])
    expect("other settings", error_of(sqs.create_queue, QueueName="list-0", Attributes=HIDDEN), "QueueNameExists")
    expect("GetQueueUrl", sqs.get_queue_url(QueueName="list-1")["QueueUrl"], urls[1])
    pages = sqs.get_paginator("list_queues").paginate(QueueNamePrefix="list-", PaginationConfig={"PageSize": 2})
    expect("the pages", [page["QueueUrls"] for page in pages], [urls[:2], urls[2:4], urls[4:]])
    expect("an empty list", "QueueUrls" in sqs.list_queues(QueueNamePrefix="none"), False)

    sqs.tag_queue(QueueUrl=urls[1], Tags={"a": "é", "b": ""})
    expect("the tags", sqs.list_queue_tags(QueueUrl=urls[1])["Tags"], {"a": "é", "b": "", "n": "1"})
    sqs.untag_queue(QueueUrl=urls[1], TagKeys=["n", "b", "absent"])
    expect("the remaining tags", sqs.list_queue_tags(QueueUrl=urls[1])["Tags"], {"a": "é"})

    queue = Queue(sqs, "settings")
    changed = {
        "VisibilityTimeout": "7",
        "DelaySeconds": "900",
        "MessageRetentionPeriod": "60000",
        "MaximumMessageSize": "1024",
        "ReceiveMessageWaitTimeSeconds": "3",
        "SqsManagedSseEnabled": "false",
    }
    queue.set_queue_attributes(Attributes=changed)
    expect("the attributes", queue.get_queue_attributes(AttributeNames=list(changed))["Attributes"], changed)
    expect("the ARN", queue.attributes()["QueueArn"], "arn:aws:sqs:us-east-1:000000000000:settings")
    expect("over the queue's limit", error_of(queue.send_message, MessageBody="x" * 1025), "InvalidParameterValue")
    queue.send_message(MessageBody="delayed")
    queue.send_message(MessageBody="ready", DelaySeconds=0)
    expect("the counts", queue.counts(), [1, 0, 1])
    queue.purge_queue()
    expect("the counts after a purge", queue.counts(), [0, 0, 0])
    queue.delete_queue()
    expect("a deleted queue", error_of(queue.send_message, MessageBody="x"), "QueueDoesNotExist")
    entries = [{"Id": "a", "MessageBody": "x"}]
    expect("a batch for a deleted queue", error_of(queue.send_message_batch, Entries=entries), "QueueDoesNotExist")


def checksums(sqs: Any) -> None:
    queue, body = Queue(sqs, "checksums"), 'é "😀" \\ <\n'
    attributes = {
        "b.text": {"DataType": "String.custom", "StringValue": "ü"},
        "b.number": {"DataType": "Number", "StringValue": "-1.5e3"},
        "Z": {"DataType": "Binary", "BinaryValue": b"\x00\xff"},
    }
    system = {"AWSTraceHeader": {"DataType": "String", "StringValue": "Root=1-a-b"}}
    sent = queue.send_message(MessageBody=body, MessageAttributes=attributes, MessageSystemAttributes=system)
    expect("the body's MD5", sent["MD5OfMessageBody"], md5(body.encode()))
    expect("the attributes' MD5", sent["MD5OfMessageAttributes"], attributes_md5(attributes))
    expect("the system attributes' MD5", sent["MD5OfMessageSystemAttributes"], attributes_md5(system))
    selections = [(["All"], list(attributes)), (["b.*"], ["b.text", "b.number"]), (["Z"], ["Z"]), ([], [])]
    for count, (patterns, names) in enumerate(selections, 1):
        [message] = queue.receive(MessageAttributeNames=patterns, VisibilityTimeout=0)
        wanted = {name: attributes[name] for name in names}
        expect("the message", (message["MessageId"], message["Body"]), (sent["MessageId"], body))
        expect("its MD5", message["MD5OfBody"], md5(body.encode()))
        expect(f"the attributes {patterns}", message.get("MessageAttributes", {}), wanted)
        expect("their MD5", message.get("MD5OfMessageAttributes"), attributes_md5(wanted) if wanted else None)
        expect("the receive count", message["Attributes"]["ApproximateReceiveCount"], str(count))
        expect("the trace header", message["Attributes"]["AWSTraceHeader"], "Root=1-a-b")
    queue.purge_queue()
    # The largest message, which boto3 escapes to three times its size.
    largest = "é" * 2**19
    queue.send_message(MessageBody=largest)
    expect("the largest message", bodies(queue.receive()) == [largest], True)


def batches(sqs: Any) -> None:
    def outcome(response: Any) -> tuple[list[str], dict[str, str]]:
        return [it["Id"] for it in response["Successful"]], {it["Id"]: it["Code"] for it in response["Failed"]}

    queue, ids = Queue(sqs, "batches"), [str(n) for n in range(8)]
    invalid = [{"Id": "nul", "MessageBody": "\0"}, {"Id": "fifo", "MessageBody": "x", "MessageDeduplicationId": "x"}]
    sent = queue.send_message_batch(Entries=[*invalid, *({"Id": n, "MessageBody": n} for n in ids)])
    expect("a batch send", outcome(sent), (ids, {"nul": "InvalidMessageContents", "fifo": "InvalidParameterValue"}))
    expect("its MD5s", [it["MD5OfMessageBody"] for it in sent["Successful"]], [md5(n.encode()) for n in ids])
    first = [{"Id": it["Body"], "ReceiptHandle": it["ReceiptHandle"]} for it in queue.receive()]
    expect("the counts", queue.counts(), [0, 8, 0])

    wrong, failed = {"Id": "wrong", "ReceiptHandle": "x"}, {"wrong": "ReceiptHandleIsInvalid"}
    release = [entry | {"VisibilityTimeout": 0} for entry in (wrong, *first)]
    expect("a batch release", outcome(queue.change_message_visibility_batch(Entries=release)), (ids, failed))
    old = {"ReceiptHandle": first[0]["ReceiptHandle"], "VisibilityTimeout": 5}
    queue.change_message_visibility(**old)
    expect("a late extension hides the message", queue.counts(), [7, 1, 0])
    queue.change_message_visibility(**old | {"VisibilityTimeout": 0})
    second = [{"Id": it["Body"], "ReceiptHandle": it["ReceiptHandle"]} for it in queue.receive()]
    expect("an old receipt", error_of(queue.change_message_visibility, **old), "InvalidParameterValue")
    queue.delete_message(ReceiptHandle=old["ReceiptHandle"])
    expect("an old receipt deletes the message", queue.counts(), [0, 7, 0])
    returned = ids[1:] + ids[:1]
    expect("a batch delete", outcome(queue.delete_message_batch(Entries=[wrong, *second])), (returned, failed))
    expect("the counts after it", queue.counts(), [0, 0, 0])


def fifo(sqs: Any) -> None:
    queue = Queue(sqs, "order.fifo", FifoQueue="true", ContentBasedDeduplication="true")
    expect("no group", error_of(queue.send_message, MessageBody="x"), "MissingParameter")
    sent = [queue.send_message(MessageBody=body, MessageGroupId=body[0]) for body in ("a1", "b1", "a2", "a1")]
    queue.send_message(MessageBody="a1", MessageGroupId="a", MessageDeduplicationId="again")
    expect("a duplicate's id", sent[3]["MessageId"], sent[0]["MessageId"])
    expect("the sequence", sent[0]["SequenceNumber"] < sent[1]["SequenceNumber"] < sent[2]["SequenceNumber"], True)
    [head] = queue.receive(MaxNumberOfMessages=1)
    found = [head["Attributes"][name] for name in ("MessageGroupId", "MessageDeduplicationId", "SequenceNumber")]
    expect("FIFO attributes", found, ["a", hashlib.sha256(b"a1").hexdigest(), sent[0]["SequenceNumber"]])
    expect("while a group is busy", bodies(queue.receive()), ["b1"])
    queue.delete_message(ReceiptHandle=head["ReceiptHandle"])
    expect("the rest of the group", bodies(queue.receive()), ["a2", "a1"])


def redrive(sqs: Any) -> None:
    dead, other = Queue(sqs, "dead"), Queue(sqs, "other")
    arn = dead.attributes()["QueueArn"]
    queue = Queue(sqs, "source", RedrivePolicy=json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": "2"}))
    policy = json.loads(queue.attributes()["RedrivePolicy"])
    expect("the policy", policy, {"deadLetterTargetArn": arn, "maxReceiveCount": 2})
    expect("the sources", dead.list_dead_letter_source_queues()["queueUrls"], [queue.url])
    queue.send_message(MessageBody="poison")
    for destination, parameters in ((queue, {}), (other, {"DestinationArn": other.attributes()["QueueArn"]})):
        deliveries = [bodies(queue.receive(VisibilityTimeout=0)) for _ in range(3)]
        expect("the deliveries", deliveries, [["poison"], ["poison"], []])
        [letter] = dead.receive(VisibilityTimeout=0)
        expect("its source", letter["Attributes"]["DeadLetterQueueSourceArn"], queue.attributes()["QueueArn"])
        sqs.start_message_move_task(SourceArn=arn, **parameters)
        expect("after the move", (dead.counts(), destination.counts()), ([0, 0, 0], [1, 0, 0]))
    expect("no source", error_of(sqs.start_message_move_task, SourceArn=arn + "x"), "ResourceNotFoundException")
    queue.set_queue_attributes(Attributes={"RedrivePolicy": ""})
    expect("no sources", dead.list_dead_letter_source_queues()["queueUrls"], [])


def delay(sqs: Any) -> None:
    queue, started = Queue(sqs, "delay"), time.monotonic()
    queue.send_message(MessageBody="later", DelaySeconds=1)
    expect("the delayed message", queue.wait_for_message()["Body"], "later")
    expect("the delay has passed", time.monotonic() - started >= 1, True)


def visibility(sqs: Any) -> None:
    queue = Queue(sqs, "visibility")
    queue.send_message(MessageBody="again")
    [message], started = queue.receive(), time.monotonic()
    queue.change_message_visibility(ReceiptHandle=message["ReceiptHandle"], VisibilityTimeout=1)
    expect("the second delivery", queue.wait_for_message()["Attributes"]["ApproximateReceiveCount"], "2")
    expect("the timeout has passed", time.monotonic() - started >= 1, True)


def default_wait(sqs: Any) -> None:
    queue, started = Queue(sqs, "wait", ReceiveMessageWaitTimeSeconds="2"), time.monotonic()
    expect("an empty poll", queue.receive(), [])
    expect("it used the queue's wait", time.monotonic() - started >= 2, True)


def main() -> None:
    checks = [delay, visibility, default_wait, management, checksums, batches, fifo, redrive]
    with running(WithSqs, sys.argv[1], 1) as cluster, ThreadPoolExecutor(4) as pool:
        sqs = cluster.client(0)
        list(pool.map(lambda check: check(sqs), checks))
    print(f"boto3: {len(checks)} groups of checks passed")


if __name__ == "__main__":
    main()
