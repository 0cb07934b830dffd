"""Reads a tap before its filters until its input ends. Arguments: tap, way, its own name."""
import ctypes
import socket
import struct
import sys

ALL_PROTOCOLS = 3
BPF, PROG_LOAD, LINK_CREATE = 321, 5, 28
# The type of the program, the type of its link, and the result that passes a packet on.
PROGRAMS = {'xdp': (6, 37, 2), 'tcx': (3, 46, -1)}


def bpf(command: int, fields: bytes) -> int:
    libc = ctypes.CDLL(None, use_errno=True)
    fd = libc.syscall(BPF, command, ctypes.create_string_buffer(fields, 128), 128)
    if fd < 0:
        raise OSError(ctypes.get_errno(), 'bpf')
    return fd


def attach(tap: str, kind: int, link: int, result: int) -> None:
    code = ctypes.create_string_buffer(struct.pack('<BBhiBBhi', 0xb7, 0, 0, result, 0x95, 0, 0, 0))
    terms = ctypes.create_string_buffer(b'')
    fields = struct.pack('<IIQQ', kind, 2, ctypes.addressof(code), ctypes.addressof(terms))
    bpf(LINK_CREATE, struct.pack('<III', bpf(PROG_LOAD, fields), socket.if_nametoindex(tap), link))


tap, way, name = sys.argv[1:]
with open('/proc/self/comm', 'w') as comm:
    comm.write(name)
if way == 'socket':
    reader = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    reader.bind((tap, ALL_PROTOCOLS))
else:
    attach(tap, *PROGRAMS[way])
print('reading', flush=True)
sys.stdin.read()
