// SPDX-License-Identifier: Apache-2.0
// What `yeto verify` and `yeto sign` report about an artifact.
#pragma once

#include "yeto/lineage/lineage.h"

namespace yeto::lineage {

// No link is a mismatch; with `strict`, none is unknown either.
bool all_hold(const std::vector<Link>& links, bool strict);
std::string links_text(const std::vector<Link>& links);
std::string links_json(const std::vector<Link>& links);
std::string signed_json(const std::string& folder, const std::string& signer);

// The Python sources that a wheel installed beside this program, for Places::package; else empty.
std::filesystem::path installed_package();

}  // namespace yeto::lineage
