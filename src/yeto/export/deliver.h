// SPDX-License-Identifier: Apache-2.0
// All that `yeto export` does: export a checkpoint, merge or convert it if asked, and upload it.
#pragma once

#include "yeto/adapter/merge.h"
#include "yeto/artifact/send.h"
#include "yeto/export/export.h"

namespace yeto::exporting {

struct DeliveryRequest {
  ExportOptions options;
  // Merges the adapter into its base; `adapter` and `out` are filled in.
  std::optional<adapter::MergeOptions> merge;
  // The caller may wrap it to show progress.
  std::function<Result<artifact::Manifest>(const adapter::MergeJob&, const adapter::MergeOptions&)>
      run_merge = adapter::run_merge;
  bool mlx_style = false;  // The adapter gets mlx-lm's layout. Not with `merge`.
  std::string folder;      // Empty: no local copy is kept.
  std::string remote;      // Empty: nothing is uploaded.
  artifact::SendOptions hub;
};

struct Delivery {
  artifact::Manifest manifest;
  std::string folder;
  std::string sent;  // Where the upload went.
  std::vector<std::string> notes;
  // The counts of adapter::MergePlan; none without a merge.
  std::optional<std::size_t> merged;
  std::optional<std::size_t> replaced;
};

// A remote place that cannot be used is refused before any work. Errors of export_checkpoint,
// prepare_merge, run_merge, write_mlx_adapter and artifact::send.
Result<Delivery> deliver(const DeliveryRequest& request);

std::string delivery_text(const Delivery& delivery);
std::string delivery_json(const Delivery& delivery);

}  // namespace yeto::exporting
