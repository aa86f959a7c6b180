"""Defines every message of the protocol as a frozen, tagged type. `Message` is their union.

A change that an older process would misread must increase `PROTOCOL_VERSION`: processes of different versions refuse
each other with an error that names both. Entries that occur many times in a message are arrays on the wire. Payloads
(raw tensors, codec bytes) are sent as frames after the header, one per entry, in the order of the entries. The
requesting process chooses a `sequence` number, which the answer echoes. A request that is sent twice is answered twice,
but applied once.
"""

from __future__ import annotations

from kvstore.network.messages.broadcast import Supply
from kvstore.network.messages.collectives import AllGather, AllGathered, Barrier, DropParcel, GetPiece, Piece, PutPiece
from kvstore.network.messages.data import (
    AnnounceSnapshot,
    Assign,
    AssignEntry,
    ChunkEntry,
    Declare,
    Declared,
    DeclaredEntry,
    KeyEntry,
    Overwritten,
    Pull,
    Push,
    PushEntry,
    ReadState,
    SetCompression,
    SetLearningRate,
    SetOptimizer,
    State,
    TakeSnapshot,
    ValueEntry,
    Values,
    WriteFinal,
    WriteSnapshot,
    WriteState,
)
from kvstore.network.messages.gossip import GossipMessage
from kvstore.network.messages.launch import JoinAssignment, JoinHeartbeat, JoinToken, LauncherHeartbeat
from kvstore.network.messages.membership import (
    Beat,
    Exited,
    Gone,
    Leave,
    Probe,
    Progress,
    Register,
    Replacement,
    Roster,
    Start,
    Waiting,
)
from kvstore.network.messages.participation import AnnouncePosition
from kvstore.network.messages.replies import Ack, Again, AskStatus, Awaited, Failed, ProcessStatus, Status
from kvstore.network.messages.rows import ReadRows, WriteRows

__all__ = [
    "PROTOCOL_VERSION",
    "WITHOUT_JOB",
    "Ack",
    "Again",
    "AllGather",
    "AllGathered",
    "AnnounceSnapshot",
    "AskStatus",
    "Assign",
    "AssignEntry",
    "Awaited",
    "Barrier",
    "Beat",
    "ChunkEntry",
    "Declare",
    "Declared",
    "DeclaredEntry",
    "DropParcel",
    "Exited",
    "Failed",
    "GetPiece",
    "Gone",
    "JoinAssignment",
    "JoinHeartbeat",
    "KeyEntry",
    "LauncherHeartbeat",
    "Leave",
    "Message",
    "Overwritten",
    "Piece",
    "Probe",
    "ProcessStatus",
    "Progress",
    "Pull",
    "Push",
    "PushEntry",
    "PutPiece",
    "ReadState",
    "Register",
    "Replacement",
    "Roster",
    "SetCompression",
    "SetLearningRate",
    "SetOptimizer",
    "Start",
    "State",
    "Status",
    "TakeSnapshot",
    "ValueEntry",
    "Values",
    "Waiting",
    "WriteFinal",
    "WriteSnapshot",
    "WriteState",
]

PROTOCOL_VERSION = 28

type Message = (
    Register
    | Waiting
    | Start
    | Beat
    | Roster
    | Probe
    | Leave
    | Exited
    | JoinHeartbeat
    | JoinAssignment
    | Progress
    | JoinToken
    | LauncherHeartbeat
    | Barrier
    | AllGather
    | AllGathered
    | PutPiece
    | GetPiece
    | Piece
    | DropParcel
    | Push
    | Pull
    | Values
    | Assign
    | Supply
    | Declare
    | Declared
    | AnnouncePosition
    | SetOptimizer
    | SetLearningRate
    | SetCompression
    | ReadState
    | WriteState
    | AnnounceSnapshot
    | TakeSnapshot
    | State
    | WriteSnapshot
    | WriteFinal
    | ReadRows
    | WriteRows
    | Ack
    | Again
    | Failed
    | AskStatus
    | Status
    | GossipMessage
    | Awaited
    | Overwritten
)

WITHOUT_JOB: tuple[type, ...] = (Register, AskStatus, Status, Failed, Waiting, Start)
"""The messages that are accepted with any job id, because the job's id is not known yet, or is not needed."""
