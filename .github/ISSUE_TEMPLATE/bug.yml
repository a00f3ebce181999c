# SPDX-License-Identifier: Apache-2.0
name: Bug report
description: Yeto fails, or gives a wrong result.
body:
  - type: markdown
    attributes:
      value: Remove tokens and private data from what you paste. For a vulnerability, read SECURITY.md first.
  - type: textarea
    id: problem
    attributes:
      label: What happened
      description: The command that you ran, its output, and what you expected.
    validations:
      required: true
  - type: textarea
    id: self-test
    attributes:
      label: Self-test
      description: >-
        The output of `yeto doctor --self-test` on the machine that trains. If Yeto does not install,
        give your system, your compiler and the last lines of `pip install -v .` instead.
      render: text
    validations:
      required: true
  - type: input
    id: build
    attributes:
      label: Version
      description: The output of `yeto --build-id`, or the commit.
    validations:
      required: true
  - type: textarea
    id: logs
    attributes:
      label: Status and logs
      description: For a problem in a run, the output of `yeto status NAME` and the end of `yeto logs NAME`.
      render: text
