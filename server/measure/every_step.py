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
from kvstore.network.bandwidth import FAR_ROUND_TRIP_SECONDS
from kvstore.network.tunnel.stream import MAX_CONNECTIONS
from kvstore.server.measure.coding import HANDLING_FACTOR, UNCOMPRESSED, CodecCost, lossless_pull
from kvstore.server.measure.job import PlannedJob, gigabytes_per_hour

BACKWARD = 2 / 3
"""The fraction of a training step that `backward` takes, with twice the multiplications of `forward`."""
BUCKET = 25 << 20
"""Bytes of gradients that DistributedDataParallel gathers before it sends any."""
UNEVEN = 1.2
"""The factor by which gloo's all-to-all takes longer than its bytes need.

Its streams share a link unevenly, and all wait for the slowest. A ring has one stream per link, and the servers'
connections limit their buffers to prevent it.
"""
GRADIENT_COPIES = 2
"""The copies of the gradients that every method makes: into its own buffers, and the results back."""
TCP_COPIES = 6
"""The CPU time to send and receive a byte, in copies of a byte. TCP also has to handle packets.

On an AMD EPYC with Linux, one thread took 0.70 ns per byte for both ends of a loopback connection, and 0.11 to 0.12 ns
for a copy.
"""
LINK_COPIES = TCP_COPIES + 1
"""The CPU time for each byte on the link, in copies: TCP's work, and then adding or storing the byte."""
POWERSGD_RANK = 4
"""The rank of the low-rank approximation in the PowerSGD hook that is compared."""
_WRAPPED = "DistributedOptimizer(optimizer, model.named_parameters()"
"""The start of the code that switches on the servers, without its closing parenthesis."""


@dataclass(frozen=True)
class EveryStepMethod:
    """A training method that exchanges gradients in every step, with its costs per round.

    Attributes:
        name: The method's name.
        code: The code that switches it on.
        bytes: The bytes on the busiest link, in one direction.
        trips: The number of network round trips.
        computing: The CPU's seconds for encoding and decoding.
        gathered: The fraction of the gradients that is sent together, as one bucket.
        uneven: The factor by which streams that share a link slow the transfer (see `UNEVEN`).
        connections: The maximum number of connections over which a worker sends.
        for_comparison: Whether it is listed, but never recommended.
        for_horovod: Whether it is not recommended because the hook does the same without servers.
        gpu_computing: A GPU's seconds for encoding and decoding.
        passes: The method's further passes over all gradients, which convert or divide them. Each counts as a copy.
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
        """The name as users see it: `name` with ', raw' replaced by ', uncompressed'."""
        return self.name.replace(", raw", ", uncompressed")

    def round_seconds(self, job: PlannedJob) -> float:
        """Predict the seconds of an exchange that overlaps with nothing: the transfer, plus the codec's time."""
        return self._transfer_seconds(job) + self.computing + self.gpu_computing

    def seconds(self, job: PlannedJob) -> float:
        """Predict the seconds of a training step: its computation, plus the exchange that `backward` does not hide.

        `backward` never hides the last bucket's transfer, or the exchange's work on the processor that trains.
        """
        hidden = job.step / job.accumulation * BACKWARD * (1 - self.gathered)  # Only the last batch sends gradients.
        never_hidden = self.gathered * self._transfer_seconds(job) + self._competing_seconds(job)
        return job.step + max(self.round_seconds(job) - hidden, never_hidden)

    def _transfer_seconds(self, job: PlannedJob) -> float:
        """Predict a round's seconds on the network, limited by the link or by TCP's window, plus TCP's delays."""
        by_link = self.uneven * self.bytes / job.rate + self.trips * job.latency
        by_window = self.bytes / job.throughput(self.connections)
        return max(by_link, by_window) + job.tcp_delay(self.bytes, self.connections)

    def _competing_seconds(self, job: PlannedJob) -> float:
        """Predict the seconds for which a round occupies the processor that trains.

        On a CPU, that is the codec and all copies. A GPU copies so fast that only the codec counts.
        """
        if not job.trains_on_cpu:
            return self.gpu_computing
        copied_bytes = (GRADIENT_COPIES + self.passes) * 4 * job.elements + LINK_COPIES * self.bytes
        return self.computing + copied_bytes * job.copy_seconds

    def speedup(self, job: PlannedJob) -> float:
        """Predict the throughput as a multiple of one machine's: `job.machines * job.step / seconds(job)`."""
        return job.machines * job.step / self.seconds(job)

    def traffic(self, job: PlannedJob) -> str:
        """Return the gigabytes per hour that each machine sends, as text, if it sends `bytes` in every step."""
        return gigabytes_per_hour(self.bytes, self.seconds(job))


def plain_ddp(job: PlannedJob) -> EveryStepMethod:
    """Return the costs of DistributedDataParallel without a hook, which runs a ring all-reduce for each bucket."""
    sent, trips = job.ring(4 * job.elements)
    bucket_share = _bucket_share(job)
    return EveryStepMethod(
        "DistributedDataParallel", "no code change", sent, trips / bucket_share, gathered=bucket_share
    )


def fp16_hook(job: PlannedJob) -> EveryStepMethod:
    """Return the costs of PyTorch's `fp16_compress_hook`: DDP's all-reduces with half of the bytes."""
    sent, trips = job.ring(2 * job.elements)
    bucket = _bucket_share(job)
    return EveryStepMethod("fp16 hook", "", sent, trips / bucket, gathered=bucket, for_comparison=True, passes=2)


def codec_hook(job: PlannedJob, codec: str, push: CodecCost) -> EveryStepMethod:
    """Return the costs of gradkv's DDP hook with the setting `codec`, such as 'qsgd,bits=8', measured as `push`.

    If the codec runs on a GPU, so does all of its decoding. Each stage exchanges sizes and then payloads, for one
    bucket after another. Between distant machines the hook sends all buckets over streams without waiting, and needs as
    many trips as the servers.
    """
    # `size` is the bytes of the float32 gradients, and `coding_seconds` is per byte of them.
    n = job.machines
    size = 4 * job.elements
    bucket_share = _bucket_share(job)
    is_far = job.latency >= FAR_ROUND_TRIP_SECONDS
    times = push.gpu or push

    if n > 2 and push.two_stages:  # Each machine sums a share, and encodes that again.
        stages = 2
        sent_bytes = 2 * (n - 1) / n * size * push.share
        coding_seconds = times.encode * (1 + 1 / n) + 2 * times.decode
    else:  # Each machine gathers and decodes all gradients.
        stages = 1
        sent_bytes = (n - 1) * size * push.share
        coding_seconds = times.encode + n * times.decode
    seconds = HANDLING_FACTOR * size * coding_seconds / job.per_machine

    return EveryStepMethod(
        f"codec_hook, {codec}",
        f"model.register_comm_hook(None, codec_hook({codec_fields(codec)}))",
        sent_bytes,
        trips=2 if is_far else 2 * stages / bucket_share,
        computing=0.0 if push.gpu else seconds,
        gpu_computing=seconds if push.gpu else 0.0,
        gathered=bucket_share,
        uneven=UNEVEN if n > 2 and not is_far else 1.0,
        connections=_connections(job),
        passes=1,  # The sum is divided by the number of machines.
    )


def servers(
    job: PlannedJob, codec: str | None = None, push: CodecCost = UNCOMPRESSED, pull: CodecCost = UNCOMPRESSED
) -> EveryStepMethod:
    """Return the costs of `DistributedOptimizer` with a server on each machine.

    `codec` is the setting's text, and `push` and `pull` are its measurements. Without a `pull` codec, pulls are
    lossless. Only the encoding of pushes can run on a GPU, because servers have none and workers decode pulls on the
    host. A round takes two trips, since TCP needs about one to come up to speed.
    """
    n = job.machines
    size = 4 * job.elements
    remote_share = (n - 1) / n  # The fraction of the servers that are on other hosts.

    if pull == UNCOMPRESSED:
        lossless = lossless_pull(push, n, job.rate)

        # The host's own server sends plain values, which need no decoding.
        pull_share = lossless.share
        pull_decode = remote_share * lossless.decode
    else:
        pull_share = pull.share
        pull_decode = pull.decode

    # A server holds 1/n of the model. It decodes n pushes of that, and encodes one pull for all. Each of a machine's
    # workers encodes and decodes only its share.
    server_seconds = push.decode + pull.encode / n
    worker_seconds = ((0.0 if push.gpu else push.encode) + pull_decode) / job.per_machine
    gpu_seconds = push.gpu.encode / job.per_machine if push.gpu else 0.0

    return EveryStepMethod(
        f"servers, {codec or 'raw'}",
        f"{_WRAPPED}, compression_params={codec_fields(codec)})" if codec else f"{_WRAPPED})",
        remote_share * size * (push.share + pull_share),
        trips=2.0,
        computing=HANDLING_FACTOR * size * (worker_seconds + server_seconds),
        gpu_computing=HANDLING_FACTOR * size * gpu_seconds,
        connections=_connections(job),
        for_horovod=push.suits_hook,
    )


def _bucket_share(job: PlannedJob) -> float:
    """Return `BUCKET` divided by the bytes of the job's float32 gradients, or 1 if they fit into one bucket."""
    return BUCKET / max(4 * job.elements, BUCKET)


def _connections(job: PlannedJob) -> int:
    """Return the number of connections that one machine opens to all others under gradkv's methods.

    That is one for each other machine, or `MAX_CONNECTIONS` for each from a round-trip time of
    `FAR_ROUND_TRIP_SECONDS`.
    """
    return (job.machines - 1) * (MAX_CONNECTIONS if job.latency >= FAR_ROUND_TRIP_SECONDS else 1)


def powersgd_hook(job: PlannedJob, seconds_per_byte: float) -> EveryStepMethod:
    """Return the costs of PyTorch's PowerSGD hook, whose computing takes `seconds_per_byte` of the gradients.

    It runs three ring all-reduces after the backward pass: of the vectors, and of the two factors. The factors' size
    assumes a transformer, in which a layer has 12 width^2 parameters, and 16 width rows and columns. The width is
    estimated from the number of parameters.
    """
    size = 4 * job.elements
    width = 2 * job.elements ** (1 / 3)
    sent, ring_trips = job.ring(size * min(POWERSGD_RANK * 16 / (12 * width), 1.0))
    trips = 3 * ring_trips
    computing = HANDLING_FACTOR * size * seconds_per_byte
    return EveryStepMethod(
        f"PowerSGD hook, rank {POWERSGD_RANK}", "", sent, trips, computing, gathered=1.0, for_comparison=True
    )
