// SPDX-License-Identifier: Apache-2.0
// The files of an image or video data set on this machine. Python reads them; this list decides
// what nodes get and what the source's digest covers.
#pragma once

#include "yeto/data/rows/sources.h"

namespace yeto::data {

// Whether the name has the suffix of a still image.
bool is_image_name(const std::string& name);

// As find_here. The place is a folder, a table that names files in its own folder, or a dataset
// config of kohya, musubi-tuner or ai-toolkit, for which Python is started. The names of the files
// are relative to the folder; those of a config may begin with "..". Kind and packing mean nothing.
Result<bool> find_media(Source& source);

// The part of find_media for a dataset config. kData if it is invalid or names a missing folder.
Status add_configured_files(const std::filesystem::path& config, Source& source);

// The TOML files directly in a folder that describe datasets. They are no part of the folder's
// digest. Other TOML files may hold a trainer's tokens, and stay on this machine.
std::vector<std::filesystem::path> dataset_configs_in(const std::filesystem::path& folder);

}  // namespace yeto::data
