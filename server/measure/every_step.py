"""Predicts the step time of the methods that exchange gradients in every step: DDP, its hooks, and servers.

A round takes `bytes / bandwidth + trips * latency`, or longer if TCP's window limits its connections. TCP's slow start
and retransmissions add to that, and so do encoding and decoding. Bytes are the busiest link's, in one direction.
The workers of a machine share its link. Our methods sum among them first, which is taken to cost no time.

Gradients that are sent during the backward pass overlap with it, which hides up to two thirds of a batch. Two things
are never hidden: the transfer of the last bucket, which is complete only when that pass ends, and work on the
processor that trains, be it the CPU or a GPU.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvstore.compression.registry import codec_fields
from kvstore.network.bandwidth import FAR
from kvstore.network.tunnel.stream import MAX_CONNECTIONS
from kvstore.server.measure.coding import HANDLING, UNCOMPRESSED, Coding, lossless_pull
from kvstore.server.measure.job import Job
from kvstore.server.observe.traffic import gigabytes_per_hour

BACKWARD = 2 / 3
"""The share of a training step that `backward` takes (twice the multiplications of `forward`)."""
BUCKET = 25 << 20
"""Bytes of gradients that DistributedDataParallel gathers before it sends any."""
UNEVEN = 1.2
"""How much longer gloo's all-to-all takes than its bytes need: its streams share a link unevenly, and all wait for the
slowest. A ring has one stream per link, and the servers' connections limit their buffers to prevent it."""
GRADIENT_COPIES = 2
"""Every method copies the gradients into its own buffers, and copies the results back."""
TCP_COPIES = 6
"""Sending and receiving a byte take the CPU as long as this many copies, since TCP also handles packets. On an AMD EPYC
with Linux, one thread took 0.70 ns per byte for both ends of a loopback connection, and 0.11 to 0.12 ns for a copy."""
LINK_COPIES = TCP_COPIES + 1
"""After TCP's work, each byte on the link is added or stored."""
POWERSGD_RANK = 4
_WRAPPED = "DistributedOptimizer(optimizer, model.named_parameters()"


@dataclass(frozen=True)
class Way:
    """A way of training that exchanges gradients in every step. `code`: what switches it on.

    `computing` and `gpu_computing`: the seconds of a round's encoding and decoding on the CPU and on a GPU.
    `passes`: the method's further passes over all gradients, which convert or divide them. Each counts as a copy.
    `gathered`: the share of the gradients that leave together, as one bucket. `uneven`: see `UNEVEN`.
    `connections`: the most that a worker sends over. `for_comparison`: it is listed, but never recommended.
    `for_horovod`: nor is this one, since the hook does the same without servers.
    """

    name: str
    code: str
    bytes: float
    trips: float
    computing: float = 0.0
    gathered: float = 0.0
    uneven: float = 1.0
    connections: int = 1
    for_comparison: bool = False
    for_horovod: bool = False
    gpu_computing: float = 0.0
    passes: int = 0

    @property
    def title(self) -> str:
        """The name as users see it."""
        return self.name.replace(", raw", ", uncompressed")

    def round_seconds(self, job: Job) -> float:
        """Predict the time of an exchange that overlaps with nothing."""
        return self._transfer_seconds(job) + self.computing + self.gpu_computing

    def seconds(self, job: Job) -> float:
        """Predict the time of a step."""
        hidden = job.step / job.accumulation * BACKWARD * (1 - self.gathered)  # only the last batch sends gradients
        never_hidden = self.gathered * self._transfer_seconds(job) + self._competing_seconds(job)
        return job.step + max(self.round_seconds(job) - hidden, never_hidden)

    def _transfer_seconds(self, job: Job) -> float:
        by_link = self.uneven * self.bytes / job.rate + self.trips * job.latency
        by_window = self.bytes / job.throughput(self.connections)
        return max(by_link, by_window) + job.tcp_delay(self.bytes, self.connections)

    def _competing_seconds(self, job: Job) -> float:
        """Predict how long a round occupies the processor that trains. A GPU copies so fast that only codecs count."""
        if not job.trains_on_cpu:
            return self.gpu_computing
        copied = (GRADIENT_COPIES + self.passes) * 4 * job.elements + LINK_COPIES * self.bytes
        return self.computing + copied * job.copy_seconds

    def speedup(self, job: Job) -> float:
        """Predict the throughput as a multiple of one machine's."""
        return job.machines * job.step / self.seconds(job)

    def traffic(self, job: Job) -> str:
        """Predict what each machine sends."""
        return gigabytes_per_hour(self.bytes, self.seconds(job))


def plain_ddp(job: Job) -> Way:
    """DistributedDataParallel without a hook: a ring all-reduce for each bucket."""
    sent, trips = job.ring(4 * job.elements)
    bucket = _bucket_share(job)
    return Way("DistributedDataParallel", "no code change", sent, trips / bucket, gathered=bucket)


def fp16_hook(job: Job) -> Way:
    """PyTorch's `fp16_compress_hook`: the same all-reduces with half of the bytes."""
    sent, trips = job.ring(2 * job.elements)
    bucket = _bucket_share(job)
    return Way("fp16 hook", "", sent, trips / bucket, gathered=bucket, for_comparison=True, passes=2)


def codec_hook(job: Job, codec: str, push: Coding) -> Way:
    """Our hook with a codec such as 'qsgd,bits=8'. Where the codec runs on a GPU, so does all of its decoding.

    Each stage exchanges sizes, then bytes, for one bucket after another. Between distant machines the hook sends all
    buckets over streams without waiting, and needs as many trips as the servers.
    """
    n = job.machines
    size = 4 * job.elements
    bucket = _bucket_share(job)
    is_far = job.latency >= FAR
    times = push.gpu or push

    if n > 2 and push.two_stages:  # each machine sums a share, and encodes that again
        stages = 2
        sent = 2 * (n - 1) / n * size * push.share
        coding = times.encode * (1 + 1 / n) + 2 * times.decode
    else:  # each machine gathers and decodes all gradients
        stages = 1
        sent = (n - 1) * size * push.share
        coding = times.encode + n * times.decode
    seconds = HANDLING * size * coding / job.per_machine

    return Way(
        f"codec_hook, {codec}",
        f"model.register_comm_hook(None, codec_hook({codec_fields(codec)}))",
        sent,
        trips=2 if is_far else 2 * stages / bucket,
        computing=0.0 if push.gpu else seconds,
        gpu_computing=seconds if push.gpu else 0.0,
        gathered=bucket,
        uneven=UNEVEN if n > 2 and not is_far else 1.0,
        connections=_connections(job),
        passes=1,  # the sum is divided by the number of machines
    )


def servers(job: Job, codec: str | None = None, push: Coding = UNCOMPRESSED, pull: Coding = UNCOMPRESSED) -> Way:
    """`DistributedOptimizer` with a server on each machine. Without a `pull` codec, pulls are lossless.

    Only the encoding of pushes can run on a GPU: servers have none, and workers decode pulls on the host. A round
    takes two trips, since TCP needs about one to come up to speed.
    """
    n = job.machines
    size = 4 * job.elements
    remote = (n - 1) / n  # the share of the servers that are on other hosts

    if pull == UNCOMPRESSED:
        lossless = lossless_pull(push, n, job.rate)
        pull_share, pull_decode = lossless.share, remote * lossless.decode  # the host's own server sends plain values
    else:
        pull_share = pull.share
        pull_decode = pull.decode

    # A server holds 1/n of the model. It decodes n pushes of that, and encodes one pull for all. Each of a machine's
    # workers encodes and decodes only its share.
    server = push.decode + pull.encode / n
    worker = ((0.0 if push.gpu else push.encode) + pull_decode) / job.per_machine
    on_gpu = push.gpu.encode / job.per_machine if push.gpu else 0.0

    return Way(
        f"servers, {codec or 'raw'}",
        f"{_WRAPPED}, compression_params={codec_fields(codec)})" if codec else f"{_WRAPPED})",
        remote * size * (push.share + pull_share),
        trips=2.0,
        computing=HANDLING * size * (worker + server),
        gpu_computing=HANDLING * size * on_gpu,
        connections=_connections(job),
        for_horovod=push.suits_hook,
    )


def _bucket_share(job: Job) -> float:
    """Return the share of the gradients that fits into one of DDP's buckets."""
    return BUCKET / max(4 * job.elements, BUCKET)


def _connections(job: Job) -> int:
    """Return how many connections a machine has under our methods, which open many to each distant host."""
    return (job.machines - 1) * (MAX_CONNECTIONS if job.latency >= FAR else 1)


def powersgd_hook(job: Job, seconds_per_byte: float) -> Way:
    """PyTorch's PowerSGD hook: three ring all-reduces after the backward pass, of vectors and of the two factors.

    A layer of a transformer has 12 width² parameters, and 16 width rows and columns. The width is an estimate.
    """
    size = 4 * job.elements
    width = 2 * job.elements ** (1 / 3)
    sent, ring_trips = job.ring(size * min(POWERSGD_RANK * 16 / (12 * width), 1.0))
    trips = 3 * ring_trips
    computing = HANDLING * size * seconds_per_byte
    return Way(f"PowerSGD hook, rank {POWERSGD_RANK}", "", sent, trips, computing, gathered=1.0, for_comparison=True)
