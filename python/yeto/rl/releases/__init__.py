# SPDX-License-Identifier: Apache-2.0
"""Policy releases carry new weights from a trainer to the engines, through a store.
See docs/formats/rl_release.md."""

from yeto.rl.releases.fetcher import Fetcher, verify_releases
from yeto.rl.releases.manifest import Release, list_releases
from yeto.rl.releases.publisher import Publisher

__all__ = ["Fetcher", "Publisher", "Release", "list_releases", "verify_releases"]
