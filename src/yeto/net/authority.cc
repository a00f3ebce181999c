// SPDX-License-Identifier: Apache-2.0
#include "yeto/net/authority.h"

#include <openssl/ec.h>
#include <openssl/err.h>
#include <openssl/pem.h>
#include <openssl/x509v3.h>

#include "yeto/base/rng.h"
#include "yeto/net/openssl_impl.h"

namespace yeto::net {
namespace {

Certificate blank(EVP_PKEY* key, const std::string& name, Validity validity) {
  Certificate out(X509_new());
  X509_set_version(out.get(), X509_VERSION_3);
  ASN1_INTEGER_set_uint64(X509_get_serialNumber(out.get()), random_u64() | 1);
  X509_gmtime_adj(X509_getm_notBefore(out.get()), validity.from_s);
  X509_gmtime_adj(X509_getm_notAfter(out.get()), validity.until_s);
  X509_set_pubkey(out.get(), key);
  X509_NAME_add_entry_by_txt(X509_get_subject_name(out.get()), "CN", MBSTRING_UTF8,
                             as_bytes_view(name).data(), static_cast<int>(name.size()), -1, 0);
  return out;
}

void extend(X509* certificate, int what, const std::string& value) {
  X509_EXTENSION* extension = X509V3_EXT_conf_nid(nullptr, nullptr, what, value.c_str());
  YETO_CHECK(extension != nullptr, "not an extension");
  X509_add_ext(certificate, extension, -1);
  X509_EXTENSION_free(extension);
}

std::string sign(X509* certificate, X509* issuer, EVP_PKEY* key) {
  X509_set_issuer_name(certificate, X509_get_subject_name(issuer));
  YETO_CHECK(X509_sign(certificate, key, EVP_sha256()) > 0, "OpenSSL does not sign");
  return written([&](BIO* bio) { PEM_write_bio_X509(bio, certificate); });
}

Key read_private(const std::string& text) {
  return Key(PEM_read_bio_PrivateKey(memory(text).get(), nullptr, nullptr, nullptr));
}

}  // namespace

KeyPair make_key_pair() {
  const Key key(EVP_PKEY_Q_keygen(nullptr, nullptr, "EC", "P-256"));
  YETO_CHECK(key != nullptr, "OpenSSL makes no key");
  return {written([&](BIO* bio) {
            PEM_write_bio_PrivateKey(bio, key.get(), nullptr, nullptr, 0, nullptr, nullptr);
          }),
          written([&](BIO* bio) { PEM_write_bio_PUBKEY(bio, key.get()); })};
}

Authority Authority::make(const std::string& name, Validity validity) {
  const KeyPair pair = make_key_pair();
  const Key key = read_private(pair.private_key);
  const Certificate own = blank(key.get(), name, validity);
  extend(own.get(), NID_basic_constraints, "critical,CA:TRUE");
  return {sign(own.get(), own.get(), key.get()), pair.private_key};
}

Result<std::string> Authority::issue(const std::string& public_key,
                                     const std::vector<std::string>& uris,
                                     Validity validity) const {
  const auto no_passphrase = [](char*, int, int, void*) { return -1; };
  const Key subject(PEM_read_bio_PUBKEY(memory(public_key).get(), nullptr, no_passphrase, nullptr));
  const Key key = read_private(private_key);
  const Certificate own(PEM_read_bio_X509(memory(certificate).get(), nullptr, nullptr, nullptr));
  ERR_clear_error();
  if (!subject || !key || !own) {
    return fail(ErrorCode::kConfig,
                subject ? "the CA files are corrupt" : "the public key is invalid");
  }
  const Certificate out = blank(subject.get(), "yeto", validity);
  extend(out.get(), NID_basic_constraints, "critical,CA:FALSE");
  std::string names;
  for (const std::string& uri : uris) {
    names += (names.empty() ? "URI:" : ",URI:") + uri;
  }
  if (!names.empty()) {
    extend(out.get(), NID_subject_alt_name, names);
  }
  return sign(out.get(), own.get(), key.get());
}

}  // namespace yeto::net
