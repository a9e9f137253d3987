//! Encodes a response within its size limit.
//!
//! hickory encodes the header and the question. Records are appended directly: their names are known
//! offsets, so they need no search for compression, and omitted additional records must not set the
//! truncation flag (RFC 2181, section 9), as they do in hickory.

use std::net::IpAddr;

use bytes::BufMut as _;
use hickory_proto::{
    op::{Edns, Header, HeaderCounts, Metadata, Query, ResponseCode},
    rr::{DNSClass, RecordType},
    serialize::binary::BinEncodable as _,
};
use quorate_coord_api::support::discovery::Host;

/// The size of the header, which is also the offset of the question's name.
const HEADER: usize = 12;

/// The size limit of a UDP response without EDNS.
const PLAIN_UDP: u16 = 512;

/// The size of queries that the server announces. It avoids IP fragmentation.
const OWN_BUFFER: u16 = 1232;

/// The size of an OPT record without options.
const OPT: usize = 11;

/// The number of records in a truncated response. They serve clients that do not retry over TCP.
const TRUNCATED: u16 = 8;

/// The number of SRV targets whose addresses are added, which is more than 8 KiB can hold.
const MAX_GLUE: usize = 256;

/// The highest offset that a compression pointer can reach.
const MAX_POINTER: usize = 0x3fff;

/// The label of the name server below the domain, with its length.
const NAME_SERVER: &[u8] = b"\x02ns";

/// The TTL of every record and of negative answers. Resolvers must not cache, or removals would be late.
const TTL: u32 = 0;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Transport {
    /// With the server's limit on the size of a response.
    Udp(u16),
    Tcp,
}

/// A response under construction. Sections must be added in order.
pub(super) struct Reply<'a> {
    out: &'a mut Vec<u8>,
    header: Header,
    edns: Option<&'a Edns>,
    transport: Transport,
    /// The size limit, less the space for the OPT record.
    limit: usize,
}

impl<'a> Reply<'a> {
    pub(super) fn new(
        out: &'a mut Vec<u8>,
        request: &Metadata,
        query: Option<&Query>,
        edns: Option<&'a Edns>,
        transport: Transport,
    ) -> Self {
        out.clear();
        out.resize(HEADER, 0);
        let question = query.and_then(|query| query.to_bytes().ok());
        let counts = HeaderCounts { queries: question.is_some().into(), ..HeaderCounts::default() };
        out.extend_from_slice(question.as_deref().unwrap_or_default());
        let size = match transport {
            Transport::Udp(most) => edns.map_or(PLAIN_UDP, Edns::max_payload).min(most).max(PLAIN_UDP),
            Transport::Tcp => u16::MAX,
        };
        let limit = usize::from(size) - edns.map_or(0, |_| OPT);
        let header = Header { metadata: Metadata::response_from_request(request), counts };
        Self { out, header, edns, transport, limit }
    }

    /// Returns whether the question has no answer.
    pub(super) const fn is_negative(&self) -> bool {
        self.header.counts.answers == 0 && !self.header.metadata.truncation
    }

    /// Answers with A or AAAA records, depending on `N`.
    pub(super) fn addresses<'b, const N: usize>(&mut self, all: impl IntoIterator<Item = &'b [u8; N]>) {
        self.answers(all, |reply, octets| reply.address(HEADER, octets));
    }

    /// Answers with SRV records, and adds the addresses of as many targets as fit. `target` writes a name
    /// without compression, as RFC 2782 requires.
    pub(super) fn services<'b>(
        &mut self,
        all: impl Iterator<Item = &'b (Host, u16)>,
        target: impl Fn(&Host, &mut Vec<u8>),
    ) {
        let mut glue: Vec<(IpAddr, usize)> = Vec::new();
        self.answers(all, |reply, (host, port)| {
            let is_early = usize::from(reply.header.counts.answers) < MAX_GLUE;
            reply.record(HEADER, RecordType::SRV, |out| {
                // Equal priorities and weights.
                out.put_u16(1);
                out.put_u16(1);
                out.put_u16(*port);
                if let Host::Ip(ip) = host
                    && is_early
                    && out.len() <= MAX_POINTER
                    && glue.iter().all(|(known, _)| known != ip)
                {
                    glue.push((*ip, out.len()));
                }
                target(host, out);
            })
        });
        let end = self.out.len();
        for (ip, name) in glue.into_iter().filter(|(_, name)| *name < end) {
            self.glue(name, ip);
        }
    }

    /// Answers with a CNAME record. `target` writes the name.
    pub(super) fn alias(&mut self, target: impl FnOnce(&mut Vec<u8>)) {
        self.answers([target], |reply, target| reply.record(HEADER, RecordType::CNAME, target));
    }

    /// Answers with the NS record, and adds the server's address. The question must be for the domain itself.
    pub(super) fn name_server(&mut self, address: Option<IpAddr>) {
        let mut name = 0;
        let added = self.record(HEADER, RecordType::NS, |out| {
            name = out.len();
            out.put_slice(NAME_SERVER);
            out.put_u16(pointer(HEADER));
        });
        self.header.counts.answers += u16::from(added);
        if let Some(address) = address.filter(|_| added) {
            self.glue(name, address);
        }
    }

    /// Answers with the SOA record. The question must be for the domain itself.
    pub(super) fn soa_answer(&mut self) {
        self.header.counts.answers += u16::from(self.soa(HEADER));
    }

    /// Adds the SOA record to a negative answer. `local` are the question's labels in front of the domain.
    pub(super) fn soa_authority(&mut self, local: &[&[u8]]) {
        let domain = HEADER + local.iter().map(|label| label.len() + 1).sum::<usize>();
        self.header.counts.authorities += u16::from(self.soa(domain));
    }

    /// Completes the response, and returns whether it could be encoded.
    pub(super) fn finish(mut self, code: ResponseCode) -> bool {
        if let Some(edns) = self.edns {
            self.out.put_u8(0);
            self.out.put_u16(RecordType::OPT.into());
            self.out.put_u16(OWN_BUFFER);
            // The extended code, version 0, the DO flag as in the query (RFC 3225), and no options.
            self.out.put_slice(&[code.high(), 0, u8::from(edns.flags().dnssec_ok) << 7, 0, 0, 0]);
            self.header.counts.additionals += 1;
        }
        self.header.metadata.response_code = code;
        self.header.metadata.authoritative = matches!(code, ResponseCode::NoError | ResponseCode::NXDomain);
        self.header.to_bytes().map(|header| self.out[..HEADER].copy_from_slice(&header)).is_ok()
    }

    /// Adds answers until one does not fit. Over TCP that leaves a subset without the truncation flag,
    /// because the client has nothing larger to retry with.
    fn answers<T>(&mut self, all: impl IntoIterator<Item = T>, mut add: impl FnMut(&mut Self, T) -> bool) {
        let mut short = self.out.len();
        for item in all {
            if !add(self, item) {
                if self.transport != Transport::Tcp {
                    self.out.truncate(short);
                    self.header.counts.answers = self.header.counts.answers.min(TRUNCATED);
                    self.header.metadata.truncation = true;
                }
                return;
            }
            self.header.counts.answers += 1;
            if self.header.counts.answers <= TRUNCATED {
                short = self.out.len();
            }
        }
    }

    /// Adds the address of the name at offset `name`, if it fits.
    fn glue(&mut self, name: usize, ip: IpAddr) {
        let added = match ip {
            IpAddr::V4(ip) => self.address(name, &ip.octets()),
            IpAddr::V6(ip) => self.address(name, &ip.octets()),
        };
        self.header.counts.additionals += u16::from(added);
    }

    fn address(&mut self, name: usize, octets: &[u8]) -> bool {
        let kind = if octets.len() == 4 { RecordType::A } else { RecordType::AAAA };
        self.record(name, kind, |out| out.put_slice(octets))
    }

    fn soa(&mut self, domain: usize) -> bool {
        self.record(domain, RecordType::SOA, |out| {
            for label in [NAME_SERVER, b"\x0ahostmaster"] {
                out.put_slice(label);
                out.put_u16(pointer(domain));
            }
            // Serial, refresh, retry and expiry matter only to zone transfers, which are refused.
            for number in [1, 3600, 600, 86_400, TTL] {
                out.put_u32(number);
            }
        })
    }

    /// Appends a record whose name is at offset `name`, and returns whether it fit.
    fn record(&mut self, name: usize, kind: RecordType, data: impl FnOnce(&mut Vec<u8>)) -> bool {
        let start = self.out.len();
        self.out.put_u16(pointer(name));
        self.out.put_u16(kind.into());
        self.out.put_u16(DNSClass::IN.into());
        self.out.put_u32(TTL);
        self.out.put_u16(0);
        let begin = self.out.len();
        data(self.out);
        let end = self.out.len();
        self.out[begin - 2..begin].copy_from_slice(&((end - begin) as u16).to_be_bytes());
        if end > self.limit {
            self.out.truncate(start);
        }
        end <= self.limit
    }
}

const fn pointer(offset: usize) -> u16 {
    0xC000 | offset as u16
}
