# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.learner.plot`, which stored runs name. The code is in `yeto.report`."""

import sys

from yeto.report.chart import PALETTE, Point, short, thin, ticks
from yeto.report.loss import (
    Curve,
    Mark,
    Picture,
    color_of,
    load_picture,
    main,
    rate_curve,
    render_html,
    smooth,
    write_png,
)

__all__ = [
    "PALETTE", "Curve", "Mark", "Picture", "Point", "color_of", "load_picture", "main",
    "rate_curve", "render_html", "short", "smooth", "thin", "ticks", "write_png",
]  # fmt: skip

if __name__ == "__main__":
    sys.exit(main())
