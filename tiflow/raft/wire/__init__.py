"""The messages that masters exchange for Raft.

raft.proto defines the messages and the gRPC service. `make proto` generates `raft_pb2` and `raft_pb2_grpc` from it,
so do not edit those modules. `codec` converts between these messages and the dicts that pysyncobj uses. As a result,
no pickle is ever read from the network.
"""
