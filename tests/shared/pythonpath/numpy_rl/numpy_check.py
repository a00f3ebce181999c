# SPDX-License-Identifier: Apache-2.0
"""The model's part of the launch check, without Transformers."""

from yeto.learner.base import open_model


def check_policy(options):
    base = open_model(options, fetch_weights=False)
    return {
        "model_type": base.config["model_type"],
        "model_revision": base.revision,
        "model_parameters": base.parameters,
        "vocabulary": base.vocabulary,
        "max_length": base.config["max_position_embeddings"],
        "targets": ["lm_head"],
        "warnings": [],
    }


def left_to_islands(what):
    return f"{what} is checked only when the islands start"
