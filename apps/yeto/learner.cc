// SPDX-License-Identifier: Apache-2.0
// `yeto learner …` is `python -m yeto.learner …`.
#include <string>
#include <vector>

#include "verbs.h"
#include "yeto/base/process.h"

namespace yeto::apps {

int run_learner(int argc, char** argv) {
  const Result<std::string> python = find_python();
  if (!python) {
    return report(python.error(), false);
  }
  std::vector<std::string> words = {*python, "-m", "yeto.learner"};
  words.insert(words.end(), argv + 1, argv + argc);
  return become(std::move(words));
}

}  // namespace yeto::apps
