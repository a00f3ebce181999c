// SPDX-License-Identifier: Apache-2.0
// GradientRounds (--exchange gradients): each round divides one global batch among the islands, and
// is one step of the syncer's optimizer. gradient_batches.cc has the rows of a batch, and
// gradient_backups.cc gives those of a late island to others.
#pragma once

#include <optional>
#include <span>
#include <string>
#include <vector>

#include "yeto/sync/core/rounds.h"
#include "yeto/sync/core/row_assignments.h"
#include "yeto/sync/core/run_recipe.h"

namespace yeto::sync {

class GradientRounds final : public Rounds {
 public:
  // Several pushes of an island can await their verdicts, and each may get two.
  GradientRounds(const ExchangeArguments& args, const RoundOptions& round_options)
      : Rounds(args, round_options, false, 2 * (std::size_t{args.options.max_lag} + 1)),
        recipe_(options_, rows_) {}

  std::optional<wire::Refused> refusal(const wire::Hello& hello) const override;
  void forget_process(Seat seat) override;
  void on_offer(const OfferArrived& event, Member& member) override;
  std::optional<Exclusion> on_message(Member& member, const wire::Message& message) override;
  void on_layout() override;
  void on_reset() override { recipe_.forget(); }
  void on_broadcast(const BroadcastTransfer& transfer) override {
    planner_.broadcast_took(transfer.seat, out_.now() - transfer.began);
  }
  bool uses_backups() const override { return needs_whole_batches() && !round_options_.quorum_all; }
  bool is_faster_without_missing_islands() const override;
  void describe(CoreStatus& status, Nanos now) const override;

 private:
  // Until the first RECIPE of a term, the counts of the checkpoint stand.
  bool counts_merged_tokens() const override {
    return !recipe_.training() || recipe_.training()->samples;
  }
  bool has_trained_enough() const override {
    return recipe_.is_complete(model_.global_step, accounts_.ledger.merged);
  }
  bool has_fixed_batches() const override { return recipe_.has_fixed_batches(); }
  std::optional<std::vector<Seat>> capture(std::uint32_t fragment) override;
  std::optional<Nanos> pace() const override;
  void set_work(wire::Pull& ask, Seat seat) const override;
  std::uint32_t attempt_of(const OpenRound& round, Seat seat) const override {
    return round.attempt.attempt + assignments_.of(seat).backup;
  }
  // All other islands would stand still while a round waited for it to reconnect.
  bool is_cut_off(const Member& member) const override {
    return !member.conn && !round_options_.quorum_all;
  }
  Duty receiving_duty(const OpenRound& round, Seat seat) const override;
  std::string content_objection(const wire::Offer& offer) const override;
  std::string rows_objection(const wire::Offer& offer, Seat seat) const override;
  // Every sample of a batch counts the same.
  double factor_of(const OpenRound&, const Push&) const override { return 1.0; }
  std::optional<OptimizerStep> optimizer_step(OpenRound& round) override;
  void on_inspected(Seat seat) override { planner_.received(seat, out_.now()); }
  void on_commit() override;
  void on_published(const OpenRound& round, Nanos merge_began) override;
  void ask(OpenRound& round, const std::vector<Seat>& seats) override;
  bool try_close(OpenRound& head) override;
  void abandon(OpenRound& round, const std::string& reason) override;
  void accept_push(OpenRound& round, const Push& push) override;
  void drop_late(const Push& push, const std::string& reason) override;

  std::uint64_t late_samples() const;
  static Candidate candidate_of(const Member& member);
  BatchPlan plan_quotas(const BatchRequest& request, std::span<const Candidate> candidates);
  void limit_wait(Attempt& attempt, Nanos duration) const;
  GradientStatus gradient_status() const;

  bool fit_fixed_batch(std::vector<Candidate>& candidates);
  bool plan_fixed_batch(BatchRequest request, std::vector<Candidate> candidates);
  bool repeat_if_incomplete(OpenRound& round, bool is_closing);
  wire::RowSet rows_in_pushes() const;

  bool needs_whole_batches() const;
  void open_shares(OpenRound& round);
  void advance_shares(OpenRound& round);
  void follow_duties(OpenRound& round);
  std::vector<Helper> find_helpers(const OpenRound& round) const;
  bool ask_for_backups(OpenRound& round, std::size_t index, std::size_t waiting);
  void note_late_islands(const OpenRound& round);
  void close_with(OpenRound& round, const std::vector<Share>& step);
  std::string slowness_of(Seat seat) const;

  RunRecipe recipe_;
  BatchPlanner planner_;
  BatchPlan plan_;              // Of the newest round; only one is open at a time.
  RowAssignments assignments_;  // Of that round, if its batch is fixed.
  StepRecord last_step_;
  std::optional<double> mean_lag_;  // These four are moving averages.
  std::optional<double> stale_share_;
  std::optional<double> step_s_;
  std::optional<double> slow_share_;
};

}  // namespace yeto::sync
