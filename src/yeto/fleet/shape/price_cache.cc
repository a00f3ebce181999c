// SPDX-License-Identifier: Apache-2.0
#include "yeto/fleet/shape/price_cache.h"

#include "yeto/base/digest.h"
#include "yeto/base/files.h"
#include "yeto/base/json_impl.h"
#include "yeto/fleet/relay/files.h"

namespace yeto::fleet {
namespace {

std::string digest_of(std::string_view text) { return hex(sha256(as_bytes_view(text))); }

std::string file_name(const CloudQuery& query) {
  return strf("{}-{}-{}.json", query.cloud, query.method, digest_of(query.params).substr(0, 2));
}

}  // namespace

// The age comes from the file's content, because other programs may touch the file.
std::optional<CloudAnswer> PriceCache::find(const CloudQuery& query, double now) const {
  try {
    const auto kept = parse_json(read_text_file(dir / file_name(query)).value_or(""));
    const CloudAnswer answer{kept.at("answer"), now - kept.value("fetched_at", 0.0)};
    const bool whole = kept.at("sha256") == digest_of(query.params + answer.text);
    return whole && answer.age_s >= 0 ? std::optional(answer) : std::nullopt;
  } catch (const Json::exception&) {
    return std::nullopt;
  }
}

Status PriceCache::store(const CloudQuery& query, const std::string& text, double now) const {
  const Json kept{
      {"fetched_at", now}, {"sha256", digest_of(query.params + text)}, {"answer", text}};
  return put_file(dir / file_name(query), kept.dump());
}

}  // namespace yeto::fleet
