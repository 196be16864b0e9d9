//! The connections of one listener are spread over the runtime's threads.

use futures_util::future::join_all;
use rustls::client::Resumption;
use rustls::sign::{CertifiedKey, Signer, SigningKey};
use rustls::{SignatureAlgorithm, SignatureScheme};

use super::*;

const HANDSHAKES_PER_THREAD: usize = 50;

/// Counts the handshakes that each thread signs.
#[derive(Debug)]
struct CountingKey {
    key: Arc<dyn SigningKey>,
    counts: Arc<Mutex<BTreeMap<String, usize>>>,
}

impl SigningKey for CountingKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        *self.counts.lock().entry(format!("{:?}", std::thread::current().id())).or_default() += 1;
        self.key.choose_scheme(offered)
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.key.algorithm()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_threads_share_tls_handshakes() {
    let world = world(&[Behavior::Responds]);
    let https = world.ingress.listen("127.0.0.1:0".parse().unwrap(), Scheme::Https).unwrap();
    enable_https(&world, https.address.port());
    let counts = Arc::new(Mutex::new(BTreeMap::<String, usize>::new()));
    let mut roots = rustls::RootCertStore::empty();
    world.tables.send_modify(|table| {
        let certified = Arc::make_mut(table).hosts.get_mut(HOST).unwrap().key.as_mut().unwrap();
        roots.add(certified.cert[0].clone()).unwrap();
        let key = Arc::new(CountingKey { key: certified.key.clone(), counts: counts.clone() });
        *certified = Arc::new(CertifiedKey::new(certified.cert.clone(), key));
    });
    let provider = Arc::new(fabric::crypto_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    let mut config = config.with_root_certificates(roots).with_no_client_auth();
    config.resumption = Resumption::disabled();
    let (connector, address) = (&tokio_rustls::TlsConnector::from(Arc::new(config)), https.address);
    let handshake = |_| async move {
        let stream = TcpStream::connect(address).await.unwrap();
        connector.connect(ServerName::try_from(HOST).unwrap(), stream).await.unwrap();
    };
    let busy_threads = || counts.lock().values().filter(|count| **count >= HANDSHAKES_PER_THREAD).count();
    let load = async {
        while busy_threads() < 2 {
            join_all((0..32).map(handshake)).await;
        }
    };
    assert!(tokio::time::timeout(fabric::testing::deadline(), load).await.is_ok(), "{counts:?}");
}
