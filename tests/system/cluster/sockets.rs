//! Looks up the socket of one TCP connection with `sock_diag(7)`. Reading `/proc/net/tcp` would be too slow: it lists
//! all of the machine's connections, which takes 20 ms or more, and members connect to a stopped member many times a
//! second.

use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const REQUEST_BYTES: u32 = 72;

/// The inode of the socket that connected from one port of 127.0.0.1 to another. `None` if it is closed.
pub fn inode(from: u16, to: u16) -> Option<u32> {
    let mut request = Vec::new();
    // `struct nlmsghdr`
    request.extend(REQUEST_BYTES.to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(NLM_F_REQUEST.to_ne_bytes());
    request.extend([0; 8]);
    // `struct inet_diag_req_v2`: TCP over IPv4 in any state, the source, the destination, any interface.
    request.extend([2, 6, 0, 0]);
    request.extend([0xff; 4]);
    request.extend(from.to_be_bytes());
    request.extend(to.to_be_bytes());
    for _ in ["from", "to"] {
        request.extend([127, 0, 0, 1]);
        request.extend([0; 12]);
    }
    request.extend([0; 4]);
    request.extend([0xff; 8]);

    let response = query_kernel(&request).expect("the kernel answers requests for sockets");
    let word = |at: usize| u32::from_ne_bytes(response[at..at + 4].try_into().expect("four bytes"));
    if u16::from_ne_bytes([response[4], response[5]]) == SOCK_DIAG_BY_FAMILY {
        // The inode is the last field of `struct inet_diag_msg`.
        return Some(word(84));
    }
    let error = word(16).cast_signed();
    assert_eq!(-error, Errno::NOENT.raw_os_error(), "the kernel returned another error");
    None
}

fn query_kernel(request: &[u8]) -> rustix::io::Result<[u8; 512]> {
    let socket =
        socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, Some(netlink::SOCK_DIAG))?;
    send(&socket, request, SendFlags::empty())?;
    let mut response = [0; 512];
    recv(&socket, &mut response, RecvFlags::empty())?;
    Ok(response)
}

#[test]
fn the_inode_belongs_to_the_connecting_socket() {
    let listener = std::net::TcpListener::bind(("127.0.0.1", 0)).expect("a port is free");
    let to = listener.local_addr().expect("the socket has an address").port();
    let stream = std::net::TcpStream::connect(("127.0.0.1", to)).expect("the listener accepts connections");
    let from = stream.local_addr().expect("the socket has an address").port();
    let socket = rustix::fs::fstat(&stream).expect("the stream is open");
    assert_eq!(inode(from, to).map(u64::from), Some(socket.st_ino));
    assert_eq!(inode(from, from), None);
}
