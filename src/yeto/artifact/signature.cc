// SPDX-License-Identifier: Apache-2.0
#include "yeto/artifact/signature.h"

#include <openssl/evp.h>
#include <openssl/pem.h>
#include <sys/stat.h>

#include <algorithm>
#include <string>
#include <string_view>

#include "yeto/artifact/manifest.h"
#include "yeto/base/files.h"
#include "yeto/base/format.h"

namespace yeto::artifact {

// Not file-local, because SigningKey::Impl has a member that uses it.
struct OpenSslFree {
  void operator()(EVP_PKEY* key) const { EVP_PKEY_free(key); }
  void operator()(BIO* bio) const { BIO_free(bio); }
  void operator()(EVP_MD_CTX* context) const { EVP_MD_CTX_free(context); }
};

namespace {

namespace fs = std::filesystem;

// The file: "ed25519 <public key>\n<signature>\n", both in hex.
constexpr std::string_view kAlgorithm = "ed25519 ";
constexpr std::size_t kSignatureBytes = 64;
constexpr std::size_t kMaxKeyFileBytes = 1 << 16;
constexpr const char* kMakeKey = "create one with: openssl genpkey -algorithm ed25519 -out run.key";

using Key = std::unique_ptr<EVP_PKEY, OpenSslFree>;

int no_passphrase(char*, int, int, void*) { return -1; }

Result<Key> read_pem(const fs::path& path, bool secret) {
  const Result<std::string> text = read_text_file(path, kMaxKeyFileBytes);
  if (!text) {
    return fail(text.error().code, text.error().what, path.string(), kMakeKey);
  }
  const auto open = [&] {
    return std::unique_ptr<BIO, OpenSslFree>(
        BIO_new_mem_buf(text->data(), static_cast<int>(text->size())));
  };
  Key key(PEM_read_bio_PrivateKey(open().get(), nullptr, no_passphrase, nullptr));
  if (!key && !secret) {
    key.reset(PEM_read_bio_PUBKEY(open().get(), nullptr, no_passphrase, nullptr));
  }
  if (!key || EVP_PKEY_get_id(key.get()) != EVP_PKEY_ED25519) {
    return fail(ErrorCode::kConfig,
                strf("the file is not an unencrypted Ed25519 {}", secret ? "private key" : "key"),
                path.string(), kMakeKey);
  }
  return key;
}

PublicKey public_part(const Key& key) {
  PublicKey out{};
  std::size_t size = out.size();
  YETO_CHECK(EVP_PKEY_get_raw_public_key(key.get(), out.data(), &size) == 1 && size == out.size(),
             "an Ed25519 key has 32 bytes");
  return out;
}

struct Signature {
  PublicKey key{};
  std::array<std::uint8_t, kSignatureBytes> bytes{};
};

template <std::size_t kBytes>
bool take_hex(std::string_view text, std::array<std::uint8_t, kBytes>& out) {
  const std::optional<Bytes> bytes = from_hex(text);
  if (!bytes || bytes->size() != kBytes) {
    return false;
  }
  std::copy(bytes->begin(), bytes->end(), out.begin());
  return true;
}

std::optional<Signature> parse_signature(std::string_view text) {
  Signature out;
  const std::size_t end = text.find('\n');
  if (!text.starts_with(kAlgorithm) || end == text.npos || !text.ends_with('\n') ||
      end + 1 == text.size()) {
    return std::nullopt;
  }
  const std::string_view key = text.substr(kAlgorithm.size(), end - kAlgorithm.size());
  const std::string_view signature = text.substr(end + 1, text.size() - end - 2);
  return take_hex(key, out.key) && take_hex(signature, out.bytes) ? std::optional(out)
                                                                  : std::nullopt;
}

bool is_valid(const Signature& signature, ByteView message) {
  const Key key(EVP_PKEY_new_raw_public_key(EVP_PKEY_ED25519, nullptr, signature.key.data(),
                                            signature.key.size()));
  const std::unique_ptr<EVP_MD_CTX, OpenSslFree> context(EVP_MD_CTX_new());
  return key && EVP_DigestVerifyInit(context.get(), nullptr, nullptr, nullptr, key.get()) == 1 &&
         EVP_DigestVerify(context.get(), signature.bytes.data(), signature.bytes.size(),
                          message.data(), message.size()) == 1;
}

}  // namespace

struct SigningKey::Impl {
  Key key;
};

SigningKey::SigningKey(std::shared_ptr<const Impl> impl, const PublicKey& key)
    : impl_(std::move(impl)), public_key_(key) {}

Result<SigningKey> SigningKey::read(const fs::path& path) {
  struct stat info{};
  if (::stat(path.c_str(), &info) == 0 && (info.st_mode & 077) != 0) {
    return fail(ErrorCode::kPermission, "the key can be read by others", path.string(),
                strf("chmod 600 {}", path.string()));
  }
  YETO_ASSIGN(Key key, read_pem(path, true));
  const PublicKey shown = public_part(key);
  return SigningKey(std::make_shared<const Impl>(Impl{std::move(key)}), shown);
}

std::string SigningKey::sign(ByteView manifest) const {
  std::array<std::uint8_t, kSignatureBytes> out{};
  std::size_t size = out.size();
  const std::unique_ptr<EVP_MD_CTX, OpenSslFree> context(EVP_MD_CTX_new());
  YETO_CHECK(
      EVP_DigestSignInit(context.get(), nullptr, nullptr, nullptr, impl_->key.get()) == 1 &&
          EVP_DigestSign(context.get(), out.data(), &size, manifest.data(), manifest.size()) == 1,
      "signing with Ed25519");
  return strf("{}{}\n{}\n", kAlgorithm, hex(public_key_), hex(out));
}

Result<PublicKey> read_public_key(const std::string& text) {
  if (PublicKey key{}; take_hex(text, key)) {
    return key;
  }
  YETO_ASSIGN(const Key key, read_pem(text, false));
  return public_part(key);
}

Status sign_artifact(const fs::path& folder, const SigningKey& key) {
  YETO_ASSIGN(const std::string text, read_manifest_text(folder));
  YETO_ASSIGN(const Manifest manifest, manifest_from_json(text, (folder / kManifestName).string()));
  YETO_TRY(check_files(folder, manifest, Depth::kBytes));
  return write_file_atomic(folder / kSignatureName, key.sign(as_bytes_view(text)));
}

Result<std::optional<PublicKey>> signer_of(const fs::path& folder) {
  const fs::path path = folder / kSignatureName;
  const Result<std::string> text = read_text_file(path, kMaxKeyFileBytes);
  if (!text && text.error().code == ErrorCode::kNotFound) {
    return std::optional<PublicKey>();
  }
  YETO_TRY(text);
  YETO_ASSIGN(const std::string manifest, read_manifest_text(folder));
  const std::optional<Signature> signature = parse_signature(*text);
  if (!signature || !is_valid(*signature, as_bytes_view(manifest))) {
    return fail(
        ErrorCode::kDamaged,
        signature ? "the signature does not match the manifest" : "the signature cannot be read",
        path.string(), "the artifact was modified; download it again");
  }
  return std::optional<PublicKey>(signature->key);
}

}  // namespace yeto::artifact
