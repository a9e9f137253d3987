"""Helpers for the checks of the SQS listener."""

from collections.abc import Callable
from typing import Any

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError
from harness import Quorate


class WithSqs(Quorate):
    def sqs_address(self, node: int) -> str:
        return f"127.0.0.1:{self.ports[node] + 2}"

    def command(self, node: int) -> list[Any]:
        return [*super().command(node), "--listen-sqs", self.sqs_address(node), "--election-timeout", "2s"]

    def client(self, node: int, key: tuple[str, str] = ("any", "any")) -> Any:
        return boto3.client(
            "sqs",
            endpoint_url=f"http://{self.sqs_address(node)}",
            region_name="eu-west-1",
            aws_access_key_id=key[0],
            aws_secret_access_key=key[1],
            config=Config(retries={"mode": "standard", "max_attempts": 10}),
        )


def error_of(action: Callable[..., Any], **parameters: Any) -> str | None:
    """Returns the class of the exception if the SDK models it, and otherwise the error code."""
    try:
        action(**parameters)
    except ClientError as error:
        return error.response["Error"]["Code"] if type(error) is ClientError else type(error).__name__
    return None
