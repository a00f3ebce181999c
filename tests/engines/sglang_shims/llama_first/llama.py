# SPDX-License-Identifier: Apache-2.0
from sglang.srt.models.llama import EntryClass  # noqa: F401
