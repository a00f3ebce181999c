// SPDX-License-Identifier: Apache-2.0
// `yeto sign`: somebody answers for an artifact with a key.
#include "verbs.h"
#include "yeto/artifact/signature.h"
#include "yeto/base/format.h"
#include "yeto/lineage/verify_report.h"

namespace yeto::apps {

ops::Outcome<int> run_sign(const VerbLine& line) {
  YETO_ASSIGN(const artifact::SigningKey key,
              artifact::SigningKey::read(line.values.text("signing-key")));
  YETO_TRY(artifact::sign_artifact(line.name, key));
  const std::string signer = hex(key.public_key());
  print_answer(line.json ? lineage::signed_json(line.name, signer)
                         : strf("{}: signed by the key {}\n", line.name, signer));
  return 0;
}

}  // namespace yeto::apps
