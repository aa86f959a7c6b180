# An image with PyTorch and gradkv. Build it from the committed files, in the root of a clone:
#
#   git archive HEAD | docker build -t gradkv -f deploy/Dockerfile -
#
# For another PyTorch, pass --build-arg BASE=... (Python 3.11 or later). To add your script: FROM gradkv, COPY train.py .
ARG BASE=pytorch/pytorch:2.7.1-cuda12.6-cudnn9-runtime
FROM ${BASE}

# On a GPU, TRL's loss and torch.compile use Triton, which needs a C compiler. Older runtime images have none.
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev && rm -rf /var/lib/apt/lists/*

# From 2.10 on, PyTorch's images use the distribution's Python, in which pip otherwise refuses to install.
ENV PIP_BREAK_SYSTEM_PACKAGES=1
COPY . /opt/gradkv
RUN pip install --no-cache-dir "/opt/gradkv[demo,trl]"
WORKDIR /opt/gradkv/scripts/examples
