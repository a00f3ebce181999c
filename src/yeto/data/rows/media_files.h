// SPDX-License-Identifier: Apache-2.0
// The files of an image or video data set on this machine. Python reads them; this list decides
// what nodes get and what the source's digest covers.
#pragma once

#include "yeto/data/rows/sources.h"

namespace yeto::data {

// As find_here. The place is a folder, or a table that names files in its own folder. The names of
// the files are relative to that folder, and their kind and packing mean nothing.
Result<bool> find_media(Source& source);

}  // namespace yeto::data
