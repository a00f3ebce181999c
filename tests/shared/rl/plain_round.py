# SPDX-License-Identifier: Apache-2.0
"""A round of RL in plain autograd, as the reference for the trainers."""

import numpy as np
import torch
from transformers import TemperatureLogitsWarper

from shared.rl.rl_trainer_fixtures import RESPONSE_MAX, plain_pass

CLIP = {"dapo": (0.8, 1.28), "gspo": (1 - 3e-4, 1 + 4e-4), "cispo": (0.0, 1.28)}
KL_IN_REWARD = ("rloo", "reinforce_pp", "ppo")
WARM = [TemperatureLogitsWarper(0.7)]
IDS = [5, 6, 7, 8, 9]


class PlainRound:
    """The published formulas, one episode at a time. It shares no code with the product."""

    def __init__(self, model, frozen, groups, name, kl=0.0, warpers=WARM):
        self.model, self.name, self.kl = model, name, kl
        self.warpers = warpers
        self.head = torch.zeros(33, requires_grad=True)
        self.groups = [[e for e in group.episodes if e.reward is not None] for group in groups]
        self.episodes = [episode for group in self.groups for episode in group]
        with torch.no_grad():
            self.ref = {id(e): self.passes(frozen, e)[0] for e in self.episodes}

    def passes(self, model, episode):
        parts = [plain_pass(model, sample, self.warpers) for sample in episode.samples]
        logprobs, hidden = (torch.cat(part) for part in zip(*parts, strict=True))
        return logprobs, hidden / hidden.norm(dim=1, keepdim=True) @ self.head[:-1] + self.head[-1]

    def rewards(self, episode):
        logprobs = self.old[id(episode)][0]
        rewards = torch.zeros(len(logprobs))
        rewards[-1] = episode.reward
        if self.name == "dapo" and len(rewards) > RESPONSE_MAX - 2:
            rewards[-1] += (RESPONSE_MAX - 2 - len(rewards)) / 2
        if self.name in KL_IN_REWARD:
            rewards -= self.kl * (logprobs - self.ref[id(episode)])
        return rewards

    @torch.no_grad()
    def begin(self, version):
        self.version = version
        self.old = {id(e): self.passes(self.model, e) for e in self.episodes}
        self.advantage, self.returns = {}, {}
        for group in self.groups:
            totals = torch.stack([self.rewards(e).double().sum() for e in group])
            for episode, total in zip(group, totals, strict=True):
                rewards, values = self.rewards(episode), self.old[id(episode)][1]
                if self.name == "ppo":
                    found, following, carried = torch.zeros(len(rewards)), 0.0, 0.0
                    for t in reversed(range(len(rewards))):
                        found[t] = carried = rewards[t] + following - values[t] + carried
                        following = values[t]
                    self.returns[id(episode)] = found + values
                elif self.name == "reinforce_pp":
                    found = rewards.flip(0).cumsum(0).flip(0)
                elif self.name == "rloo":
                    found = total - (totals.sum() - total) / (len(group) - 1)
                elif self.name == "dr_grpo":
                    found = total - totals.mean()
                else:
                    found = (total - totals.mean()) / (totals.std() + 1e-6)
                self.advantage[id(episode)] = found.float().expand(len(rewards))
        if self.name in ("ppo", "reinforce_pp"):
            every = torch.cat(list(self.advantage.values()))
            self.advantage = {
                k: (a - every.mean()) / every.std() for k, a in self.advantage.items()
            }

    def sampled(self, episode):
        """The engine's log-probs, and whether an earlier version generated each token."""
        engine = np.concatenate([s.logprobs[s.loss_mask] for s in episode.samples])
        spans = [span for sample in episode.samples for span in sample.versions]
        stale = [v != self.version for begin, end, v in spans for _ in range(begin, end)]
        return torch.tensor(engine).float(), torch.tensor(stale)

    def token_losses(self, episode):
        logprobs, values = self.passes(self.model, episode)
        (old, old_values), advantage = self.old[id(episode)], self.advantage[id(episode)]
        engine, stale = self.sampled(episode)
        if self.name != "soft_clip":
            old = torch.where(stale, engine, old)
        ratio = (logprobs - old).exp()
        if self.name == "gspo":
            parts = (logprobs - old).split([int(s.loss_mask.sum()) for s in episode.samples])
            ratio = torch.cat([(part.mean() - part).detach().exp() * part.exp() for part in parts])
        clipped = ratio.clamp(*CLIP.get(self.name, (0.8, 1.2)))
        loss = -torch.min(ratio * advantage, clipped * advantage)
        changed = ratio * advantage > clipped * advantage
        if self.name != "gspo":
            far = (advantage < 0) & (ratio > 3)
            loss, changed = torch.where(far, -3 * advantage, loss), changed | far
        if self.name == "cispo":
            loss = -clipped.detach() * advantage * logprobs
            changed = (ratio != clipped) & (advantage.abs() > 1e-6)
        if self.name == "soft_clip":
            tau = 1.0 if advantage[0] > 0 else 1.05
            loss = -4 / tau * torch.sigmoid(tau * (ratio - 1)) * advantage
        loss = loss * (old - engine).exp().clamp(max=2)
        if self.name not in KL_IN_REWARD:
            back = self.ref[id(episode)] - logprobs
            loss = loss + self.kl * (back.exp() - back - 1).clamp(max=10)
        if self.name == "ppo":
            near = torch.max(torch.min(values, old_values + 0.2), old_values - 0.2)
            returns = self.returns[id(episode)]
            loss = loss + 0.25 * torch.max((values - returns) ** 2, (near - returns) ** 2)
        return loss, changed & (advantage.abs() > 1e-6)

    def loss(self, episodes):
        """The loss of one optimizer step, and the share of its tokens that are clipped."""
        losses, changed = zip(*map(self.token_losses, episodes), strict=True)
        if self.name in ("dapo", "cispo", "reinforce_pp", "ppo"):
            loss = torch.cat(losses).mean()
        elif self.name in ("dr_grpo", "rloo"):
            each = RESPONSE_MAX if self.name == "dr_grpo" else 1
            loss = torch.cat(losses).sum() / len(losses) / each
        else:
            loss = torch.stack([one.mean() for one in losses]).mean()
        return loss, float(torch.cat(changed).float().mean())

    def step(self, episodes, lr):
        """One step of SGD: (loss, gradient norm, clipped share)"""
        loss, clipped = self.loss(episodes)
        self.model.zero_grad()
        self.head.grad = None
        loss.backward()
        trained = [p for p in self.model.parameters() if p.requires_grad]
        torch.optim.SGD(trained, lr).step()
        norm = torch.cat([p.grad.flatten() for p in trained]).norm()
        return float(loss.detach()), float(norm), clipped

    def weights(self):
        named = self.model.named_parameters()
        return {n.replace(".default", ""): p.detach() for n, p in named if p.requires_grad}
