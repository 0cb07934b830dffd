//! The CAs that a program trusts: one, or several while one of them replaces the others.

use std::{cmp::Reverse, collections::BTreeSet, sync::Arc};

use rustls::{
    RootCertStore,
    pki_types::{CertificateDer, UnixTime, pem::PemObject},
    server::WebPkiClientVerifier,
};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{
    config::{expires, provider},
    token::{digest_of, digest_of_pem, hex},
};

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// CAs, by what `openssl x509 -fingerprint -sha256` shows of them, in lower case and without
/// colons.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Authorities {
    /// Those that the program trusts; the one that lasts longest first.
    pub trusted: Vec<String>,
    /// The one that has signed the program's certificate.
    pub own: String,
}

impl Authorities {
    pub(crate) fn of(
        trusted: &[CertificateDer<'_>],
        chain: &[CertificateDer<'_>],
        at: UnixTime,
    ) -> Self {
        let name = |one: &CertificateDer<'_>| hex(&digest_of(one));
        let own =
            trusted.iter().find(|one| has_signed(one, chain, at)).map(name).unwrap_or_default();
        let mut sorted: Vec<_> = trusted.iter().collect();
        // Of two that were made at once, the first in the file is the newer one.
        sorted.sort_by_key(|one| Reverse(expires(std::slice::from_ref(*one))));
        let mut trusted: Vec<_> = sorted.into_iter().map(name).collect();
        trusted.dedup();
        Self { trusted, own }
    }

    /// The CA that replaces another one, while one is replaced.
    pub fn successor(&self) -> Option<&str> {
        self.trusted.first().filter(|_| self.trusted.len() > 1).map(String::as_str)
    }

    /// The CA that the program needs a certificate of, if it has another's.
    pub fn wanted(&self) -> Option<&str> {
        self.successor().filter(|new| *new != self.own)
    }
}

fn has_signed(authority: &CertificateDer<'_>, chain: &[CertificateDer<'_>], at: UnixTime) -> bool {
    let mut roots = RootCertStore::empty();
    let added = roots.add(authority.clone().into_owned()).is_ok();
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider()).build();
    let verifies = |verifier: Arc<dyn rustls::server::danger::ClientCertVerifier>| {
        verifier.verify_client_cert(&chain[0], &chain[1..], at).is_ok()
    };
    added && verifier.is_ok_and(verifies)
}

/// The certificates of a PEM text.
fn blocks(pem: &str) -> impl Iterator<Item = &str> {
    let block = |part: &'_ str| part.find(BEGIN).filter(|_| part.ends_with(END));
    pem.split_inclusive(END).filter_map(move |part| Some(&part[block(part)?..]))
}

/// The certificate of a PEM text whose key this is.
pub(crate) fn of_key<'a>(pem: &'a str, public_key: &[u8]) -> Option<&'a str> {
    blocks(pem).find(|block| {
        let certificate = CertificateDer::from_pem_slice(block.as_bytes());
        certificate.is_ok_and(|der| {
            let parsed = X509Certificate::from_der(&der);
            parsed.is_ok_and(|(_, one)| *one.public_key().subject_public_key.data == *public_key)
        })
    })
}

/// A PEM text with the certificates of both, each once.
pub fn united(first: &str, second: &str) -> String {
    let mut known = BTreeSet::new();
    let all = blocks(first).chain(blocks(second));
    let new = all.filter(|block| digest_of_pem(block).is_some_and(|digest| known.insert(digest)));
    new.map(|block| format!("{block}\n")).collect()
}

/// What the first certificate of a PEM text is called in [`Authorities`].
pub fn fingerprint(pem: &str) -> String {
    digest_of_pem(pem).map(|digest| hex(&digest)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Authority, Identity, Role, Tls, authority::LIFE};

    #[test]
    fn a_text_has_each_certificate_once_whatever_stands_around_it() {
        let dir = tempfile::tempdir().unwrap();
        let pem = |name: &str| Authority::create(&dir.path().join(name)).unwrap().pem;
        let (old, new) = (pem("old"), pem("new"));
        let both = united(&old, &format!("# our new CA\n{new}{old}"));
        assert_eq!(blocks(&both).count(), 2);
        assert_eq!(united(&both, &old), both);
        assert_eq!((fingerprint(&both), united("", "# none")), (fingerprint(&old), String::new()));
        assert_eq!(blocks(&old).next().unwrap(), blocks(&both).next().unwrap());
    }

    /// As the steps in docs/security.md have it, with the files of one host.
    #[test]
    fn a_program_knows_when_it_needs_a_certificate_of_the_new_ca() {
        let dir = tempfile::tempdir().unwrap();
        let (site, next, host) =
            (dir.path().join("site"), dir.path().join("next"), dir.path().join("h1"));
        let holder = Identity::new(Role::Agent, "h1");
        let old = Authority::create(&site).unwrap();
        old.issue(&host, &holder, LIFE).unwrap();
        let tls = Tls::open(&host, &[Role::Agent]).unwrap();
        assert_eq!((tls.authorities().successor(), tls.authorities().wanted()), (None, None));

        let new = Authority::replace(&next, &site).unwrap();
        let name = fingerprint(&new.pem);
        std::fs::copy(next.join("ca.pem"), host.join("ca.pem")).unwrap();
        assert!(tls.reload().unwrap());
        let seen = tls.authorities();
        assert_eq!((seen.wanted(), &seen.own), (Some(&*name), &fingerprint(&old.pem)));

        // The old one still signs, with the new one beside it: each finds its own certificate by
        // its key.
        std::fs::copy(next.join("ca.pem"), site.join("ca.pem")).unwrap();
        assert_eq!(fingerprint(&Authority::load(&site).unwrap().pem), fingerprint(&old.pem));
        let new = Authority::load(&next).unwrap();
        assert_eq!(fingerprint(&new.pem), name);
        new.issue(&host, &holder, LIFE).unwrap();
        assert!(tls.reload().unwrap());
        assert_eq!((tls.authorities().own, tls.authorities().trusted.len()), (name, 2));

        // A key without its certificate signs nothing: nobody would trust it.
        std::fs::write(site.join("ca.pem"), blocks(&new.pem).next().unwrap()).unwrap();
        let refused = Authority::load(&site).err().unwrap().to_string();
        assert!(refused.contains("ca.key") && refused.contains("ca.pem"), "{refused}");
    }
}
