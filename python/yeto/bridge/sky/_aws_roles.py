# SPDX-License-Identifier: Apache-2.0
"""The IAM roles of AWS machines. SkyPilot's own role has full access to EC2 and S3.

A machine uses its role only for SkyPilot's timer, which ends all nodes of its cluster. Buckets,
and the islands that a head rents, are reached with the credentials that the run hands over.
"""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from botocore.exceptions import ClientError
from sky import skypilot_config

from yeto.bridge import provider
from yeto.bridge.credentials import sky_config
from yeto.bridge.sky import market
from yeto.errors import YetoError

# Each names a role and its instance profile. They are never updated: new rights need new names.
ISLAND, HEAD = "yeto-island-v1", "yeto-head-v1"
_PROPAGATION_S = 15  # EC2 does not know a new profile at once.
_TRUST = {"Principal": {"Service": "ec2.amazonaws.com"}, "Action": "sts:AssumeRole"}


def _document(*statements: dict[str, Any]) -> str:
    allowed = [{"Effect": "Allow", **one} for one in statements]
    return json.dumps({"Version": "2012-10-17", "Statement": allowed})


def _policy(role: str) -> str:
    """What `terminate_instances` and `stop_instances` of sky.provision.aws call. The first may move
    a machine to another security group, so that its own can be deleted."""
    move = "ec2:ModifyInstanceAttribute"
    return _document(
        {
            "Action": ["ec2:DescribeInstances", "ec2:DescribeSecurityGroups", "ec2:DescribeVpcs"],
            "Resource": "*",
        },
        {
            "Action": ["ec2:TerminateInstances", move, *["ec2:StopInstances"] * (role == HEAD)],
            "Resource": "arn:*:ec2:*:*:instance/*",
            "Condition": {
                "ArnLike": {"ec2:InstanceProfile": f"arn:*:iam::*:instance-profile/{role}"}
            },
        },
        {"Action": [move], "Resource": "arn:*:ec2:*:*:security-group/*"},
    )


def _create(role: str) -> None:
    """Other launches may do the same at the same time, or may have stopped halfway."""
    iam = market.aws("iam")
    try:
        profile = iam.get_instance_profile(InstanceProfileName=role)["InstanceProfile"]
    except iam.exceptions.NoSuchEntityException:
        profile = {}
    if not profile.get("Roles"):
        with suppress(iam.exceptions.EntityAlreadyExistsException):
            iam.create_role(RoleName=role, AssumeRolePolicyDocument=_document(_TRUST))
        iam.put_role_policy(RoleName=role, PolicyName="end-itself", PolicyDocument=_policy(role))
        with suppress(iam.exceptions.EntityAlreadyExistsException):
            iam.create_instance_profile(InstanceProfileName=role)
        with suppress(iam.exceptions.LimitExceededException):  # It already has its one role.
            iam.add_role_to_instance_profile(InstanceProfileName=role, RoleName=role)
    age_s = time.time() - profile["CreateDate"].timestamp() if profile.get("Roles") else 0
    time.sleep(max(0, _PROPAGATION_S - max(0, age_s)))


@contextmanager
def with_role(cloud: str, name: str, create: bool = False) -> Iterator[None]:
    """Requests to SkyPilot give this machine Yeto's role, unless the user has named another."""
    config = skypilot_config.to_dict()
    if cloud == "aws" and not sky_config.aws_role(name):
        role = HEAD if provider.is_head(name) else ISLAND
        config.set_nested(("aws", "remote_identity"), role)
        try:
            if create:
                _create(role)
        except ClientError as error:
            if error.response["Error"].get("Code") != "AccessDenied":
                raise
            what = f"cannot set up the IAM role {role}: {error.response['Error'].get('Message')}"
            hint = 'allow that, or name your own role; see "AWS roles" in docs/guide/clouds.md'
            raise YetoError("E_CREDENTIALS", what, name, hint) from error
    with skypilot_config.replace_skypilot_config(config):
        yield
