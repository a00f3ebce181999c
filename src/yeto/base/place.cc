// SPDX-License-Identifier: Apache-2.0
#include "yeto/base/place.h"

#include <algorithm>
#include <cctype>

#include "yeto/base/bytes.h"
#include "yeto/base/format.h"
#include "yeto/base/words.h"

namespace yeto {
namespace {

struct Schemes {
  std::string_view names;
  Place::Kind kind;
  Place::Service service = Place::Service::kNone;
};
// The buckets are those of python/yeto/bridge/stores.py.
constexpr Schemes kSchemes[] = {{"s3 s3a r2", Place::Kind::kBucket, Place::Service::kS3},
                                {"oss", Place::Kind::kBucket, Place::Service::kOss},
                                {"gs", Place::Kind::kBucket, Place::Service::kGoogle},
                                {"az abfs abfss", Place::Kind::kBucket, Place::Service::kAzure},
                                {"modal", Place::Kind::kVolume, Place::Service::kModal},
                                {"modal-volume nebius-fs", Place::Kind::kVolume},
                                {"hf hub", Place::Kind::kHub, Place::Service::kHub},
                                {"file", Place::Kind::kMount},
                                {"http https", Place::Kind::kWeb},
                                {"memory", Place::Kind::kMemory}};

// In lower case. Empty if no colon comes before the first slash.
std::string word_before_colon(std::string_view text) {
  const std::size_t colon = text.find(':');
  std::string out(text.substr(0, colon < text.find('/') ? colon : 0));
  std::ranges::transform(out, out.begin(),
                         [](unsigned char c) { return static_cast<char>(std::tolower(c)); });
  return out;
}

bool can_take_result(const Place& place) {
  return place.is_bucket() ? place.service() != Place::Service::kNone
                           : !place || place.is_folder() || place.is_hub();
}

Result<Place> path_of_file_url(std::string_view name) {
  name.remove_prefix(name.starts_with("localhost/") ? 9 : 0);
  if (!name.starts_with('/')) {
    return fail(ErrorCode::kConfig, "a file:// URL needs an absolute path", "",
                "write file:///PATH, or only the path");
  }
  std::string path;
  for (; !name.empty(); name.remove_prefix(1)) {
    const auto byte = name.starts_with('%') ? from_hex(name.substr(1, 2)) : std::nullopt;
    const bool is_escape = byte && byte->size() == 1 && byte->front() != 0;
    path += is_escape ? static_cast<char>(byte->front()) : name.front();
    name.remove_prefix(is_escape ? 2 : 0);
  }
  return Place(path);
}

}  // namespace

Place::Place(std::string_view text) : text_(text), scheme_(word_before_colon(text)) {
  const bool has_slashes = !scheme_.empty() && text.substr(scheme_.size()).starts_with("://");
  if (!has_slashes && !text.starts_with("hub:")) {
    scheme_.clear();
    kind_ = text.empty() ? Kind::kNone : Kind::kPath;
    return;
  }
  name_at_ = scheme_.size() + (has_slashes ? 3 : 1);
  kind_ = Kind::kBucket;
  for (const Schemes& row : kSchemes) {
    if (is_among(row.names, scheme_) && has_slashes == (scheme_ != "hub")) {
      kind_ = row.kind;
      service_ = row.service;
    }
  }
}

Result<Place> Place::parse(std::string_view text) {
  const std::string scheme = word_before_colon(text);
  const std::string_view rest = text.substr(scheme.size());
  if (scheme.empty() || !(rest.starts_with(":/") || can_take_result(Place(scheme + "://")))) {
    return Place(text);
  }
  if (!rest.starts_with("://")) {
    return fail(ErrorCode::kConfig, "needs two slashes after its URL scheme", "",
                strf("write {}://, or begin the name of a folder with ./", scheme));
  }
  if (!std::ranges::all_of(scheme, [](unsigned char c) { return std::isalnum(c) != 0; })) {
    return fail(ErrorCode::kConfig, strf("the URL scheme {} is not supported", scheme), "",
                "correct it, or begin the name of a folder with ./");
  }
  return Place(scheme + std::string(rest));
}

Result<Place> Place::parse_output(std::string_view text) {
  YETO_ASSIGN(Place place, parse(text));
  if (!can_take_result(place)) {
    return fail(ErrorCode::kConfig, strf("the URL scheme {} is not supported", place.scheme_), "",
                "use a folder, hf://org/name, or an s3://, gs:// or az:// URL");
  }
  return place.kind_ == Kind::kMount ? path_of_file_url(place.name()) : place;
}

Place Place::bucket_on(std::string_view cloud, std::string_view name) {
  return Place(strf("{}://{}", cloud == "gcp" ? "gs" : cloud == "azure" ? "az" : "s3", name));
}

std::string Place::cloud() const {
  return scheme_ == "s3"   ? "aws"
         : scheme_ == "gs" ? "gcp"
         : scheme_ == "az" ? "azure"
         : is_hub()        ? "hf"
         : is_folder()     ? ""
                           : scheme_;
}

std::string Place::mounted_on() const {
  return scheme_ == "nebius-fs" ? "nebius" : scheme_ == "modal" ? "modal" : "";
}

Place Place::root() const { return Place(text_.substr(0, text_.find('/', name_at_))); }

Place Place::parent() const {
  const std::size_t last = without_last_slashes().text_.rfind('/');
  return last != text_.npos && last > name_at_ ? Place(text_.substr(0, last)) : Place();
}

Place Place::without_last_slashes() const {
  return Place(text_.substr(0, std::max(name_at_, text_.find_last_not_of('/') + 1)));
}

Place Place::operator/(std::string_view child) const {
  return *this ? Place(strf("{}/{}", without_last_slashes().text_, child)) : Place();
}

std::string Place::url() const {
  return is_absolute() ? "file://" + text_ : is_hub() ? "hf://" + name() : text_;
}

}  // namespace yeto
