# SPDX-License-Identifier: Apache-2.0
"""The environment variables of the user's code. An island's others may be secrets."""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from unittest.mock import patch

from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.rl.user import user_code
from yeto.rl.user.tool_config import read_tools, variables_in

BASIC = """PATH HOME USER LANG LC_ALL LC_CTYPE TZ TMPDIR VIRTUAL_ENV CONDA_PREFIX PYTHONHOME
    LD_LIBRARY_PATH SSL_CERT_FILE SSL_CERT_DIR REQUESTS_CA_BUNDLE XDG_CACHE_HOME HF_HOME
    HF_HUB_CACHE HF_HUB_OFFLINE NLTK_DATA YETO_HOME YETO_SANDBOX_URL""".split()
_FOR_AGENTS = """CUDA_VISIBLE_DEVICES ASCEND_RT_VISIBLE_DEVICES OMP_NUM_THREADS PYTHONPATH
    PYTHONUNBUFFERED YETO_BASE_PYTHON YETO_BASE_PYTHONPATH YETO_LOG_TIMES YETO_NODE YETO_PYTHON
    YETO_VERIFIERS_CLASS""".split()


def agent_variables(options: Options) -> Mapping[str, str]:
    names = [*BASIC, *_FOR_AGENTS, user_code.VARIABLE]
    names += options.reward_env or ()
    return {name: os.environ[name] for name in names if name in os.environ}


@contextmanager
def only_agent_variables(options: Options) -> Iterator[None]:
    """For importing an agent in this process. No other thread may need the variables meanwhile.
    Raises YetoError if a tool config reads another one, for which it might take a default."""
    variables = agent_variables(options)
    if options.tool_config_path:
        read = variables_in(read_tools(user_code.locate(options.tool_config_path)))
        if name := min(read.intersection(os.environ).difference(variables), default=""):
            what = f"the tool config reads the variable {name}, which tools do not get"
            raise YetoError("E_CONFIG", what, options.tool_config_path, f"add --reward-env {name}")
    with patch.dict(os.environ, variables, clear=True):
        yield
