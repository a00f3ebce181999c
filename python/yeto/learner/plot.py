# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.learner.plot`, which run records name. The code is in `yeto.report`."""

import sys

from yeto.report.loss import main

if __name__ == "__main__":
    sys.exit(main())
