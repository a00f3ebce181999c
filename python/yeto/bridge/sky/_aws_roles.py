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
WAIT_S = 120  # IAM is eventually consistent, and sometimes takes this long.
UNKNOWN_PROFILE = r"Invalid IAM Instance Profile|has no associated IAM Roles"
SPOT_ROLE = "AWSServiceRoleForEC2Spot"  # EC2 creates it with an account's first spot order.
_RIGHTS_HINT = 'allow that; see "AWS roles" in docs/guide/clouds.md'
_POLICY = "end-itself"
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


def _profile(iam: Any, role: str) -> dict[str, Any] | None:
    """The instance profile, if it exists and has its role."""
    with suppress(iam.exceptions.NoSuchEntityException):
        profile = iam.get_instance_profile(InstanceProfileName=role)["InstanceProfile"]
        return profile if profile["Roles"] else None
    return None


def _add_parts(iam: Any, role: str) -> None:
    """Other launches may do the same at the same time, or may have stopped halfway."""
    with suppress(iam.exceptions.EntityAlreadyExistsException):
        iam.create_role(RoleName=role, AssumeRolePolicyDocument=_document(_TRUST))
    iam.put_role_policy(RoleName=role, PolicyName=_POLICY, PolicyDocument=_policy(role))
    with suppress(iam.exceptions.EntityAlreadyExistsException):
        iam.create_instance_profile(InstanceProfileName=role)
    with suppress(iam.exceptions.LimitExceededException):  # It already has its one role.
        iam.add_role_to_instance_profile(InstanceProfileName=role, RoleName=role)


def _delete_parts(iam: Any, role: str) -> None:
    """As far as the login may. A complete role stays: another launch's timer may depend on it."""
    if _profile(iam, role):
        return
    with suppress(ClientError):
        iam.delete_instance_profile(InstanceProfileName=role)
    with suppress(ClientError):
        iam.delete_role_policy(RoleName=role, PolicyName=_POLICY)
    with suppress(ClientError):
        iam.delete_role(RoleName=role)


def _create(role: str) -> None:
    iam, end = market.aws("iam"), time.monotonic() + WAIT_S
    profile = _profile(iam, role)
    while not profile:
        try:
            _add_parts(iam, role)
            break
        except ClientError as error:
            if error.response["Error"].get("Code") != "NoSuchEntity" or time.monotonic() > end:
                _delete_parts(iam, role)
                raise
            time.sleep(1)  # IAM cannot signal that it knows the new role.
    age_s = time.time() - profile["CreateDate"].timestamp() if profile else 0
    time.sleep(max(0, _PROPAGATION_S - max(0, age_s)))


def _needed_rights(iam: Any, is_head: bool, spot: bool) -> Iterator[tuple[str, str]]:
    """The IAM actions that renting the machine takes in this account, each with its resource."""
    if not sky_config.aws_role(f"yeto-000000-{'head' if is_head else 'l0'}-a0"):
        role = HEAD if is_head else ISLAND
        yield "GetInstanceProfile", f"instance-profile/{role}"
        yield "PassRole", f"role/{role}"
        if not _profile(iam, role):
            yield "CreateRole", f"role/{role}"
            yield "PutRolePolicy", f"role/{role}"
            yield "CreateInstanceProfile", f"instance-profile/{role}"
            yield "AddRoleToInstanceProfile", f"instance-profile/{role}"
    if spot:
        try:
            iam.get_role(RoleName=SPOT_ROLE)
        except iam.exceptions.NoSuchEntityException:
            yield "CreateServiceLinkedRole", f"role/aws-service-role/spot.amazonaws.com/{SPOT_ROLE}"


def check_rights(is_head: bool, spot: bool) -> None:
    """Raises YetoError if IAM's policy simulator is sure that the login lacks a right. It is not
    where a policy has conditions, and many logins may not use it."""
    iam, denied = market.aws("iam"), []
    with suppress(ClientError):
        caller = market.aws("sts").get_caller_identity()["Arn"]
        if ":assumed-role/" in caller:
            caller = iam.get_role(RoleName=caller.split("/")[1])["Role"]["Arn"]
        for action, resource in _needed_rights(iam, is_head, spot):
            (result,) = iam.simulate_principal_policy(
                PolicySourceArn=caller,
                ActionNames=[f"iam:{action}"],
                ResourceArns=[f"{caller.rpartition(':')[0]}:{resource}"],
            )["EvaluationResults"]
            # It denies falsely under an organization's policies that have conditions.
            by_organization = False in result.get("OrganizationsDecisionDetail", {}).values()
            is_sure = not (by_organization or result.get("MissingContextValues"))
            if is_sure and result["EvalDecision"] != "allowed":
                denied.append(f"iam:{action}")
    if denied:
        what = f"your AWS login lacks {', '.join(denied)}"
        raise YetoError("E_CLOUD_RULE", what, "aws", _RIGHTS_HINT)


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
