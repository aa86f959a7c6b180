# An image with PyTorch and gradkv. Build it from the committed files, in the root of a clone:
#
#   git archive HEAD | docker build -t gradkv -f deploy/Dockerfile -
#
# For another base, pass --build-arg BASE=... (Python 3.14 or later). To add your script: FROM gradkv, COPY train.py .
# PyTorch's own images have an older Python. Its wheel brings the CUDA libraries, so a plain image suffices.
ARG BASE=python:3.14-slim
FROM ${BASE}

# On a GPU, TRL's loss and torch.compile use Triton, which needs a C compiler.
RUN apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev && rm -rf /var/lib/apt/lists/*

# NVIDIA's container runtime mounts the driver's libraries, and their directory must be on the search path.
ENV NVIDIA_DRIVER_CAPABILITIES=compute,utility LD_LIBRARY_PATH=/usr/local/nvidia/lib64
COPY . /opt/gradkv
RUN pip install --no-cache-dir "/opt/gradkv[demo,trl]"
WORKDIR /opt/gradkv/scripts/examples
