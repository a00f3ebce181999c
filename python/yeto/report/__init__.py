# SPDX-License-Identifier: Apache-2.0
"""Charts of runs and simulations, as HTML pages and PNG images. No training framework is imported.

`dashboard` makes the pages. For images, `chart` lays a chart out as lines, texts and markers,
`output` draws those, and `loss`, `reward` and `timeline` say what the images show. Where the
dashboard's chart library is missing, `output` draws the same shapes as a plain page.
"""
