"""Store, read and delete objects with boto3, and print each outcome as JSON. Usage: client.py URL SECRET KEY..."""

import json
import sys

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError

url, secret, *keys = sys.argv[1:]
config = Config(retries={"total_max_attempts": 1}, signature_version="s3v4")
credentials = {"aws_access_key_id": "tester", "aws_secret_access_key": secret}
s3 = boto3.client("s3", endpoint_url=url, region_name="us-east-1", config=config, **credentials)


def outcome(key):
    try:
        if key == "":
            s3.create_bucket(Bucket="files")
            return "created"
        s3.put_object(Bucket="files", Key=key, Body=key.encode())
        stored = s3.get_object(Bucket="files", Key=key)["Body"].read().decode()
        s3.delete_object(Bucket="files", Key=key)
    except ClientError as error:
        return error.response["Error"]["Code"]
    return "stored" if stored == key else f"read {stored}"


print(json.dumps({key: outcome(key) for key in keys}))
