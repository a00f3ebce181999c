# SPDX-License-Identifier: Apache-2.0
"""The one HTML page, with its styles, scripts and chart library inside."""

import base64
import hashlib
import json
import os
import re
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import yeto
from yeto.errors import YetoError
from yeto.report._output_file import PAGE_MARK

SCHEMA = "yeto.dashboard/1"
RUNS_MAX = 8  # Each of the compared runs has one of the COLORS of charts.js.
_STATIC = Path(__file__).with_name("static")
_SCRIPTS = ("dom.js", "charts.js", "lanes.js", "views.js", "app.js")
_SYSTEM_LIBRARY = Path("/usr/share/javascript/chart.js/chart.min.js")


@dataclass(frozen=True)
class Page:
    html: str
    policy: str  # Its content security policy: only these very scripts and styles may run.


def chart_library() -> str:
    """Chart.js 3: the file that $YETO_CHART_JS names, that of the wheel, or that of the system.
    Raises YetoError (E_SETUP) if there is none."""
    core = find_spec("yeto._core")  # In an editable installation, what was built lies beside it.
    homes = [yeto.__file__, *([core.origin] if core and core.origin else [])]
    usual = [*(Path(home).with_name("chart.min.js") for home in homes), _SYSTEM_LIBRARY]
    places = [Path(named)] if (named := os.environ.get("YETO_CHART_JS")) else usual
    for path in places:
        try:
            source = path.read_text(encoding="utf-8")
        except (OSError, ValueError):
            continue
        if "Chart.js v3." in source[:200]:
            return re.sub(r"//# sourceMappingURL=.*", "", source)
    hint = (
        "install Yeto again with a network, set YETO_CHART_JS to chart.min.js of Chart.js 3, "
        "or on Debian run: sudo apt-get install libjs-chart.js"
    )
    raise YetoError("E_SETUP", "the dashboard needs Chart.js 3", str(places[-1]), hint)


def render(content: dict[str, Any] | None) -> Page:
    """With `content` the page is complete. Without, it asks the server that it came from."""
    style = (_STATIC / "page.css").read_text(encoding="utf-8")
    own = "".join((_STATIC / name).read_text(encoding="utf-8") for name in _SCRIPTS)
    scripts = (chart_library(), f'"use strict";\n{own}')
    source = "'self'" if content is None else "'none'"
    policy = (
        f"default-src 'none'; script-src {' '.join(map(_digest, scripts))}; "
        f"style-src {_digest(style)}; connect-src {source}; "
        f"img-src data:{' ' + source if content is None else ''}; base-uri 'none'; "
        "form-action 'none'; require-trusted-types-for 'script'"
    )
    # Without "<", no text can end the element or open a comment.
    data = to_json(content and {"schema": SCHEMA, **content}).replace("<", "\\u003c")
    html = (
        f'<!doctype html>\n<html lang="en"><head><meta charset="utf-8">{PAGE_MARK}\n'
        f'<meta http-equiv="Content-Security-Policy" content="{policy}">\n'
        '<meta name="viewport" content="width=device-width,initial-scale=1">\n'
        f'<link rel="icon" href="data:,"><title>Yeto</title>\n<style>{style}</style></head>\n'
        '<body><noscript>This page needs JavaScript.</noscript><div id="app"></div>\n'
        f'<script type="application/json" id="content">{data}</script>\n'
        + "".join(f"<script>{script}</script>\n" for script in scripts)
        + "</body></html>\n"
    )
    return Page(html, policy)


def to_json(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"), allow_nan=False)


def _digest(source: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(source.encode()).digest()).decode()}'"
