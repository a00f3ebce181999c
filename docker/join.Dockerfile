# SPDX-License-Identifier: Apache-2.0
# An image whose containers join a run; see docs/guide/kubernetes.md. It installs the wheel in
# dist/, because an island needs the same build of Yeto as its run.
ARG PYTHON=3.11
# Not a slim image: Triton compiles its kernels with gcc.
FROM python:${PYTHON}-bookworm

ARG EXTRAS=train,data
COPY dist/yeto-*.whl /opt/wheels/
RUN python -m pip install --no-cache-dir "$(ls /opt/wheels/*.whl)[${EXTRAS}]" \
    && useradd --uid 1000 --create-home yeto
ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility
USER 1000
ENTRYPOINT ["yeto"]
