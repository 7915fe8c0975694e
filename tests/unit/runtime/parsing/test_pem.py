"""Certificates and keys read alike in every form in which a CA delivers them."""

import itertools
import ssl

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization

from rostra.agent.proxies.envoy.credentials.file_watches import CA, PAIR, checked
from rostra.runtime.clients.client_settings import tls_context
from rostra.runtime.clients.key_pairs import load_key_pair
from rostra.runtime.parsing import pem
from rostra.runtime.parsing.inputs import InputError
from rostra.runtime.tls.https import HttpsFiles
from tests.support.company_ca import authority, deliveries, leaf

ROOT = authority("root")
ISSUING = authority("issuing", ROOT)
LEAF = leaf(ISSUING, "app.example.test")
CHAIN = [one.certificate for one in (LEAF, ISSUING, ROOT)]


@pytest.fixture
def file(tmp_path):
    def write(name, content):
        path = tmp_path / name
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return str(path)

    return write


def certificates(text):
    return x509.load_pem_x509_certificates(text.encode())


@pytest.mark.parametrize("form", deliveries(ROOT))
def test_every_reader_of_a_ca_takes_every_form(file, form):
    content = deliveries(ROOT)[form]
    path = file("cas/root", content)
    directory = path.removesuffix("/root")

    assert certificates(HttpsFiles("", "", path, True).anchors()) == [ROOT.certificate]
    assert certificates(HttpsFiles("", "", "", True, directory).anchors()) == [ROOT.certificate]
    assert certificates(checked(CA, [path], [content])[0]) == [ROOT.certificate]
    assert tls_context(path, "", "", "").get_ca_certs(binary_form=True) == [ROOT.der]
    assert tls_context("", directory, "", "").get_ca_certs(binary_form=True) == [ROOT.der]


@pytest.mark.parametrize("form", deliveries(LEAF, ISSUING))
def test_chain_in_every_form_begins_with_its_leaf(file, form):
    content = deliveries(LEAF, ISSUING, ROOT)[form]
    key = LEAF.key_as(serialization.Encoding.DER)

    chain, _ = checked(PAIR, ["chain", "key"], [content, key])

    assert certificates(chain) == CHAIN
    assert HttpsFiles(file("chain", content), file("key", key)).context(None)


def test_chain_is_ordered_whatever_its_order_and_repetitions():
    for given in itertools.permutations([*CHAIN, ROOT.certificate]):
        assert pem.in_chain_order(given) == CHAIN


def test_directory_of_a_client_may_have_other_files(file):
    file("cas/README", "Our CAs")
    file("cas/.hidden", LEAF.pem)
    file("cas/issuing.pem", ISSUING.pem)
    directory = file("cas/root.cer", ROOT.der).removesuffix("/root.cer")

    assert certificates(pem.read_ca_directory(directory)) == CHAIN[1:]


def test_directory_without_certificates_is_an_error_and_not_the_hosts_cas(file):
    directory = file("cas/README", "Our CAs").removesuffix("/README")

    with pytest.raises(InputError, match="cas: it has no readable CA certificates"):
        tls_context("", directory, "", "")


def encrypted(key):
    protection = serialization.BestAvailableEncryption(b"password")
    return key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, protection)


SHORT = leaf(ROOT, "a", key_type="RSA-1024")


@pytest.mark.parametrize(
    ("certificate", "key", "fault"),
    [
        (LEAF.pem, ROOT.key_pem, "key: it is not the key of the certificate"),
        (leaf(ROOT, "a", key_type="RSA-2048").pem, LEAF.key_pem, "key: it is not the key of the certificate"),
        (SHORT.pem, SHORT.key_pem, "cert: the certificate's key is too short"),
        (LEAF.pem, encrypted(LEAF.key), "key: the key is encrypted"),
        (LEAF.pem, LEAF.pem, "key: it has no private key"),
        (LEAF.key_pem, LEAF.key_pem, "cert: it has no certificate"),
        (LEAF.der[:-9], LEAF.key_pem, "cert: it has no certificate"),
    ],
    ids=["other key", "other type", "short", "encrypted", "no key", "no certificate", "truncated"],
)
def test_unusable_pair_is_refused_with_its_true_fault(file, certificate, key, fault):
    with pytest.raises(InputError, match=f"/{fault}"):
        load_key_pair(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), file("cert", certificate), file("key", key))
