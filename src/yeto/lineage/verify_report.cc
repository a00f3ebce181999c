// SPDX-License-Identifier: Apache-2.0
#include "yeto/lineage/verify_report.h"

#include <algorithm>

#include "yeto/base/format.h"
#include "yeto/base/json_impl.h"
#include "yeto/base/process.h"

namespace yeto::lineage {

bool all_hold(const std::vector<Link>& links, bool strict) {
  return std::ranges::none_of(links, [&](const Link& link) {
    return link.verdict == Verdict::kMismatch || (strict && link.verdict == Verdict::kUnknown);
  });
}

std::string links_text(const std::vector<Link>& links) {
  std::string out;
  for (const Link& link : links) {
    out += strf("{:<9}  {:<8}  {}\n", link.name, verdict_name(link.verdict), link.text);
  }
  return out;
}

std::string links_json(const std::vector<Link>& links) {
  Json list = Json::array();
  for (const Link& link : links) {
    const bool wrong = link.verdict == Verdict::kMismatch;
    list.push_back({{"link", link.name},
                    {"verdict", wrong ? "mismatch" : verdict_name(link.verdict)},
                    {"text", link.text}});
  }
  return json_document({{"schema", "yeto.verify/1"}, {"links", std::move(list)}});
}

std::string signed_json(const std::string& folder, const std::string& signer) {
  return json_document({{"schema", "yeto.sign/1"}, {"folder", folder}, {"signer", signer}});
}

std::filesystem::path installed_package() {
  std::error_code problem;
  const auto library = std::filesystem::path(own_program()).parent_path().parent_path() / "lib";
  for (const auto& entry : std::filesystem::directory_iterator(library, problem)) {
    const auto package = entry.path() / "site-packages" / "yeto";
    if (std::filesystem::exists(package / "learner", problem)) {
      return package;
    }
  }
  return {};
}

}  // namespace yeto::lineage
