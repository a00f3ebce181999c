// SPDX-License-Identifier: Apache-2.0
// Which files of a folder, here or in a bucket, are read, and what is said about the others.
#pragma once

#include <cstdint>
#include <map>
#include <string>
#include <vector>

#include "yeto/base/result.h"
#include "yeto/data/rows/sources.h"
#include "yeto/data/rows/splits.h"

namespace yeto::data {

struct FolderListing {
  std::vector<std::string> names;              // Relative to the folder, in reading order.
  std::map<std::string, std::uint64_t> bytes;  // By name.
  std::string card = {};                       // The README.md of a Hub dataset's clone.
};

// The files to read, of those below a folder or of those that a pattern matches below its fixed
// folder. The source's notes name the others. Fails as data_files_of() and choose_split() do.
Result<std::vector<std::string>> choose_in_folder(const FolderListing& folder, Source& source);
Result<std::vector<std::string>> choose_in_pattern(const std::vector<std::string>& names,
                                                   Source& source);
// Adds the notes about a split.
void note_split(const Split& split, Source& source);
// For a Hub dataset whose card does not assign its files to splits.
void refuse_guessed_split(const Split& split, Source& source);

}  // namespace yeto::data
