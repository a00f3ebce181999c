// SPDX-License-Identifier: Apache-2.0
// `yeto verify`: an artifact compared with all that it came from.
#include "verbs.h"
#include "yeto/fleet/view/run_view.h"
#include "yeto/lineage/verify_report.h"

namespace yeto::apps {
namespace {

using lineage::Link;

Result<std::vector<Link>> trace(const VerbLine& line) {
  YETO_ASSIGN(const artifact::Manifest manifest, artifact::read_manifest(line.name));
  lineage::Places places;
  for (const std::string& folder : line.values.list("adapter")) {
    places.parents.emplace_back(folder);
  }
  if (line.values.has("base")) {
    places.base = line.values.text("base");
  }
  places.data = line.values.list("data");
  for (const std::string& key : line.values.list("signer")) {
    YETO_ASSIGN(places.signers.emplace_back(), artifact::read_public_key(key));
  }
  if (const auto run = fleet::find_run_by_id(open_registry(), manifest.run.id.value_or(""))) {
    places.run = run->root;
  }
  places.package = lineage::installed_package();
  places.finds_base = line.values.on("deep");
  return lineage::trace(line.name, places);
}

}  // namespace

ops::Outcome<int> run_verify(const VerbLine& line) {
  YETO_ASSIGN(const std::vector<Link> links, trace(line));
  print_answer(line.json ? links_json(links) : links_text(links));
  return all_hold(links, line.values.on("strict")) ? 0 : error_exit_code(ErrorCode::kDamaged);
}

}  // namespace yeto::apps
