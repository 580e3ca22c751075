#!/usr/bin/env python3
"""Carries the packets of a network interface as datagrams, so that what speaks TCP can be led through a relay for datagrams.

    tunnel.py NAME ADDRESS/BITS [HOST:PORT] <&SOCKET

makes the interface in the network where it is started; SOCKET is one for UDP and may be of another. Without HOST:PORT the
other end is whoever sent last. Ends when it is killed, and the interface with it."""

import fcntl
import os
import socket
import struct
import subprocess
import sys
import threading

TUNSETIFF = 0x400454CA
TUN_WITHOUT_HEADERS = 0x1001
LARGEST = 65536

name, address = sys.argv[1:3]
peer = None
if len(sys.argv) > 3:
    host, port = sys.argv[3].rsplit(":", 1)
    peer = (host, int(port))
link = socket.socket(fileno=os.dup(0))
link.settimeout(None)
# What is lost is the relay's to say: here nothing is, because this process had to wait for a processor.
link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8 << 20)
tun = os.open("/dev/net/tun", os.O_RDWR)
fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", name.encode(), TUN_WITHOUT_HEADERS))
subprocess.run(["ip", "address", "add", address, "dev", name], check=True)
subprocess.run(["ip", "link", "set", name, "mtu", "1400", "txqueuelen", "8000", "up"], check=True)


def take():
    """What came for this end."""
    global peer
    while True:
        packet, sender = link.recvfrom(LARGEST)
        peer = sender
        try:
            os.write(tun, packet)
        except OSError:
            pass  # A packet that was harmed: the kernel takes no such thing.


threading.Thread(target=take, daemon=True).start()
while True:
    packet = os.read(tun, LARGEST)
    if peer:
        try:
            link.sendto(packet, peer)
        except OSError:
            pass  # As good as lost on the way.
