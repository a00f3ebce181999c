// SPDX-License-Identifier: Apache-2.0
// Any text as the output of squeue or sbatch: ids and names that are safe in commands and paths.
#include "yeto/base/fuzz_testing.h"
#include "yeto/fleet/providers/slurm.h"
#include "yeto/fleet/spec/slurm_options.h"

namespace {

using namespace yeto;

Bytes example(Rng& rng) {
  static constexpr std::string_view kExamples[] = {
      "7|PENDING|1700000000|yeto.run-abcdef-l0-a1|Priority\n8|RUNNING|N/A|other|None\n",
      "sbatch: error: Socket timed out\n12;cluster\n", "1-12:30:00"};
  return fuzz::bytes_of(kExamples[rng.below(std::size(kExamples))]);
}

}  // namespace

YETO_FUZZ_EXAMPLES(example)

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const auto text = fuzz::text_of({data, size});
  for (const fleet::SlurmJob& job : fleet::parse_squeue(text)) {
    YETO_CHECK(fleet::parse_job_id(job.id) == job.id, "an id that is no number");
    YETO_CHECK(fleet::MachineName::parse(job.name) && job.name.find_first_of("/.") == job.name.npos,
               "a name that leaves its folder");
  }
  YETO_CHECK(fleet::parse_job_id(text) != "", "an empty id");
  YETO_CHECK(fleet::sbatch_error(text).what.find('\n') == std::string::npos, "several lines");
  YETO_CHECK(fleet::slurm_seconds(text).value_or(1) > 0, "a time limit of nothing");
  return 0;
}
