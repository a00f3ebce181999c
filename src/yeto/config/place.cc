// SPDX-License-Identifier: Apache-2.0
#include "yeto/config/place.h"

#include <algorithm>
#include <cctype>

#include "yeto/base/bytes.h"
#include "yeto/base/format.h"

namespace yeto::config {
namespace {

// The buckets are those of python/yeto/bridge/stores.py.
constexpr std::string_view kOutputSchemes[] = {"s3", "s3a",  "r2",    "oss", "gs",
                                               "az", "abfs", "abfss", "hf",  "file"};
constexpr std::string_view kStoreFlags[] = {"control-store",  "checkpoint-copy", "checkpoint",
                                            "snapshot-store", "rl-store",        "cache-store"};

// In lower case. Empty for a path.
std::string scheme_of_place(std::string_view text) {
  const std::size_t colon = text.find(':');
  if (colon == text.npos || colon > text.find('/')) {
    return "";
  }
  std::string scheme(text.substr(0, colon));
  std::ranges::transform(scheme, scheme.begin(),
                         [](unsigned char c) { return static_cast<char>(std::tolower(c)); });
  const bool is_url =
      text.substr(colon).starts_with(":/") || std::ranges::count(kOutputSchemes, scheme) > 0;
  return is_url ? scheme : "";
}

Result<std::string> with_plain_scheme(std::string_view text) {
  const std::string scheme = scheme_of_place(text);
  const std::string_view rest = text.substr(scheme.size());
  if (!scheme.empty() && !rest.starts_with("://")) {
    return fail(ErrorCode::kConfig, "needs two slashes after its URL scheme", "",
                strf("write {}://, or begin the name of a folder with ./", scheme));
  }
  if (!std::ranges::all_of(scheme, [](unsigned char c) { return std::isalnum(c) != 0; })) {
    return fail(ErrorCode::kConfig, strf("the URL scheme {} is not supported", scheme), "",
                "correct it, or begin the name of a folder with ./");
  }
  return scheme + std::string(rest);
}

Result<std::string> path_of_file_url(std::string_view url) {
  url.remove_prefix(url.starts_with("file://localhost/") ? 16 : 7);
  if (!url.starts_with('/')) {
    return fail(ErrorCode::kConfig, "a file:// URL needs an absolute path", "",
                "write file:///PATH, or only the path");
  }
  std::string path;
  for (; !url.empty(); url.remove_prefix(1)) {
    const auto byte = url.starts_with('%') ? from_hex(url.substr(1, 2)) : std::nullopt;
    const bool is_escape = byte && byte->size() == 1 && byte->front() != 0;
    path += is_escape ? static_cast<char>(byte->front()) : url.front();
    url.remove_prefix(is_escape ? 2 : 0);
  }
  return path;
}

}  // namespace

Result<std::string> normalize_output(std::string_view text) {
  YETO_ASSIGN(std::string place, with_plain_scheme(text));
  const std::string scheme = scheme_of_place(place);
  if (!scheme.empty() && std::ranges::count(kOutputSchemes, scheme) == 0) {
    return fail(ErrorCode::kConfig, strf("the URL scheme {} is not supported", scheme), "",
                "use a folder, hf://org/name, or an s3://, gs:// or az:// URL");
  }
  return scheme == "file" ? path_of_file_url(place) : place;
}

Result<std::string> normalize_place(std::string_view flag, std::string_view text) {
  if (flag == "output" || flag == "to") {
    return normalize_output(text);
  }
  if (flag == "out") {
    Result<std::string> place = normalize_output(text);
    if (place && !scheme_of_place(*place).empty()) {
      return fail(ErrorCode::kConfig, "takes a path on this machine, not a URL", "",
                  "yeto export uploads with --to");
    }
    return place;
  }
  return std::ranges::count(kStoreFlags, flag) > 0 ? with_plain_scheme(text) : std::string(text);
}

}  // namespace yeto::config
