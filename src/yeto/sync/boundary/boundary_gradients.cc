// SPDX-License-Identifier: Apache-2.0
// The trainer's calls and value work of an island that pushes gradients.
#include <utility>
#include <variant>

#include "yeto/sync/boundary/boundary_impl.h"

namespace yeto::sync {

Result<client::FlatValues> Boundary::Impl::take_gradient(CodecId codec) {
  if (!options_.transfers) {
    const std::shared_ptr<Bytes> sum = pool_.take(layout_.values() * sizeof(float));
    YETO_TRY(options_.take_gradient(client::as_f32(*sum)));
    return client::FlatValues(sum, DType::kF32);
  }
  const DType dtype = codec == CodecId::kF32 ? DType::kF32 : DType::kBf16;
  const client::PinnedBuffers::Buffer sum = pinned_.take(layout_.values(), dtype);
  YETO_TRY(options_.transfers->take_gradient(sum.memory));
  return sum.values;
}

// Carries out the work on the gradient sum, and leaves the rest in `work`.
Status Boundary::Impl::do_gradient_work(client::Actions& work, StepReport* report) {
  for (client::Action& action : std::exchange(work, {})) {
    if (std::holds_alternative<client::DropGradient>(action)) {
      YETO_TRY(options_.take_gradient({}));
    } else if (const auto* push = std::get_if<client::TakePush>(&action)) {
      YETO_ASSIGN(client::FlatValues sum, take_gradient(push->codec));
      order_push(*push, {{}, std::move(sum)});
      if (report != nullptr) {
        report->pushed.push_back({push->fragment, push->base_version, push->bytes});
      }
    } else {
      work.push_back(std::move(action));
    }
  }
  return Unit{};
}

Result<StepReport> Boundary::Impl::await_quota() {
  if (!options_.take_gradient) {
    return fail(ErrorCode::kUsage, "await_quota() is only for islands that push gradients");
  }
  const Nanos begin = monotonic_now();
  StepReport report = std::exchange(waited_, {});
  YETO_TRY(usable());
  for (;;) {
    YETO_TRY(turn(&report));
    {
      MutexLock lock(mutex_);
      const Nanos now = monotonic_now();
      if (client_.samples_wanted() > 0 || client_.draining() || now - begin >= kSecond / 4) {
        fill(report);
        report.blocked_ms = 1000 * seconds(now - begin);
        client_.resume_training(now);
        return report;
      }
    }
    YETO_TRY(rest({0, "waiting for the syncer", false}));
  }
}

Result<StepReport> Boundary::await_quota() { return impl_->await_quota(); }

}  // namespace yeto::sync
