# SPDX-License-Identifier: Apache-2.0
"""Charts of runs and simulations, as HTML pages and PNG images. No training framework is imported.

`chart` lays a chart out as lines, texts and markers, `output` writes those as a page or an image,
and `loss`, `reward` and `timeline` say what the reports show.
"""
