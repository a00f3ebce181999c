# SPDX-License-Identifier: Apache-2.0
"""As its external model package, this saves SGLang from importing all models at its start."""
