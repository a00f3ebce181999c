# SPDX-License-Identifier: Apache-2.0
"""Gives an RL run an S3 store on loopback."""

SECRET = "only-the-submitter-has-this"
S3_URL = "http://10.7.0.1:5000"  # The submitter's address in the lab's own network.


def use_s3(lab):  # noqa: F811
    lab.env = {name: value for name, value in lab.env.items() if not name.startswith("AWS_")}
    lab.env |= {"AWS_ENDPOINT_URL": S3_URL, "AWS_REGION": "us-east-1"}
    lab.env |= {"AWS_ACCESS_KEY_ID": "tester", "AWS_SECRET_ACCESS_KEY": SECRET}
