# A peer in a container. Its folder is a volume, so that it stays the same peer:
#
#     docker build -t psyche-p2p .
#     docker run -it --network host -v psyche:/home/peer psyche-p2p join psyche:... --name my-pc
#
# Without --name, the other members may see only the container's id.
# Without --network host, publish the one port: -p 4001:4001 -p 4001:4001/udp, and --listen 0.0.0.0:4001.
# Without a terminal (-it), add --yes to accept the run's downloads.
#
# For an NVIDIA GPU build with --build-arg TORCH=https://download.pytorch.org/whl/cu130 and run with
# --gpus all.
FROM python:3.15-slim
ARG TORCH=https://download.pytorch.org/whl/cpu
# On a GPU, torch.compile needs a C compiler at run time. This image has Python's headers already.
RUN apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /source
COPY constraints.txt requirements.txt ./
RUN pip install --no-cache-dir --require-hashes --no-deps --requirement requirements.txt
RUN pip install --no-cache-dir --constraint constraints.txt --index-url "$TORCH" torch
COPY . .
RUN pip install --no-cache-dir --constraint constraints.txt . && rm -rf /source/*
RUN useradd --create-home peer
USER peer
WORKDIR /home/peer
VOLUME /home/peer
ENTRYPOINT ["psyche-peer"]
