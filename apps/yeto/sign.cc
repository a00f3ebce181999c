// SPDX-License-Identifier: Apache-2.0
// `yeto sign`: somebody answers for an artifact with a key.
#include "cli.h"
#include "verbs.h"
#include "yeto/artifact/signature.h"
#include "yeto/base/format.h"
#include "yeto/base/json_output.h"

namespace yeto::apps {
namespace {

Result<artifact::PublicKey> sign(const VerbLine& line) {
  YETO_ASSIGN(const artifact::SigningKey key,
              artifact::SigningKey::read(line.values.text("signing-key")));
  YETO_TRY(artifact::sign_artifact(line.name, key));
  return key.public_key();
}

}  // namespace

int run_sign(int argc, char** argv) {
  const VerbLine line = read_verb_line(fleet::kSign, argc, argv);
  if (line.exit) {
    return *line.exit;
  }
  const Result<artifact::PublicKey> signer = sign(line);
  if (!signer) {
    return report(signer.error(), line.json);
  }
  const std::string text =
      line.json ? json_document(
                      {{"schema", "yeto.sign/1"}, {"folder", line.name}, {"signer", hex(*signer)}})
                : strf("{}: signed by the key {}\n", line.name, hex(*signer));
  print_answer(text);
  return 0;
}

}  // namespace yeto::apps
