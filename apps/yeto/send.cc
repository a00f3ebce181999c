// SPDX-License-Identifier: Apache-2.0
// `yeto _send FOLDER PLACE [--hf-public] [--hf-replace]`: sends the artifact of a run to its
// output. Used by the run's controller; not shown in the overview. With --fetch, it downloads the
// weights that FOLDER lacks from PLACE instead.
#include <algorithm>
#include <cstdio>
#include <string_view>

#include "verbs.h"
#include "yeto/artifact/send.h"
#include "yeto/base/terminal.h"

namespace yeto::apps {

int run_send(int argc, char** argv) {
  if (argc == 4 && std::string_view(argv[3]) == "--fetch") {
    const Status fetched = artifact::fetch_missing_weights(argv[1], argv[2]);
    return fetched ? 0 : report(fetched.error(), false);
  }
  const auto has = [&](std::string_view flag) {
    return std::find(argv, argv + argc, flag) != argv + argc;
  };
  const artifact::SendOptions options{has("--hf-public"), has("--hf-replace")};
  if (argc != 3 + options.is_public + options.may_replace) {
    std::fputs("usage: yeto _send FOLDER PLACE [--hf-public] [--hf-replace] [--fetch]\n", stderr);
    return 64;
  }
  const Result<std::string> sent = artifact::send(argv[1], argv[2], options);
  if (!sent) {
    return report(sent.error(), false);
  }
  print_out("sent to " + *sent + "\n");
  return 0;
}

}  // namespace yeto::apps
