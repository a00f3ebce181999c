# SPDX-License-Identifier: Apache-2.0
import sys

from real_gpu.runner import main

sys.exit(main())
