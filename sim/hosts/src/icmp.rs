//! Builds the ICMP errors that the router sends.

use std::net::Ipv4Addr;

const IP_HEADER: usize = 20;
const ICMP_HEADER: usize = 8;

/// How much of the offending packet an error quotes, so that it has at most 576 bytes (RFC 1812, 4.3.2.3).
const QUOTED: usize = 576 - IP_HEADER - ICMP_HEADER;

/// Returns the IPv4 packet with which `from` tells `to` that the port for `packet` is closed (RFC 792).
pub(crate) fn port_unreachable(from: Ipv4Addr, to: Ipv4Addr, packet: &[u8]) -> Vec<u8> {
    const DESTINATION_UNREACHABLE: u8 = 3;
    const PORT_UNREACHABLE: u8 = 3;
    const TIME_TO_LIVE: u8 = 64;
    const PROTOCOL_ICMP: u8 = 1;

    let mut icmp = vec![DESTINATION_UNREACHABLE, PORT_UNREACHABLE, 0, 0, 0, 0, 0, 0];
    icmp.extend(packet.iter().take(QUOTED));
    write_checksum(&mut icmp, 2);
    let [high, low] = ((IP_HEADER + icmp.len()) as u16).to_be_bytes();
    let mut ip = vec![0x45, 0, high, low, 0, 0, 0, 0, TIME_TO_LIVE, PROTOCOL_ICMP, 0, 0];
    ip.extend(from.octets().into_iter().chain(to.octets()));
    write_checksum(&mut ip, 10);
    [ip, icmp].concat()
}

/// Writes the Internet checksum of `bytes` (RFC 1071) at offset `at`.
fn write_checksum(bytes: &mut [u8], at: usize) {
    let word = |pair: &[u8]| u32::from(u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]));
    let mut sum: u32 = bytes.chunks(2).map(word).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    bytes[at..at + 2].copy_from_slice(&(!(sum as u16)).to_be_bytes());
}
