// SPDX-License-Identifier: Apache-2.0
// Recipe versions 1 to 3 read other files of a data folder, and so recorded another digest for it.
#pragma once

#include <vector>

#include "yeto/base/digest.h"
#include "yeto/data/rows/recipe.h"

namespace yeto::migrate {

// The digests that they may have recorded for the files that `word` names today. It reads all of
// those files; what is remote goes to the folder `downloads`. Empty if there are none.
std::vector<Sha256> earlier_digests(data::SourceWord word, const std::filesystem::path& downloads);

}  // namespace yeto::migrate
