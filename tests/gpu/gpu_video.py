# SPDX-License-Identifier: Apache-2.0
"""Plans and traces Wan 2.2 A14B on one clip."""

from dataclasses import dataclass

from gpu_matrix import DIFFUSION, Result, yeto
from gpu_models import model_folder
from gpu_traces import trace
from shared.diffusion.diffusion_fixtures import write_clips


@dataclass(frozen=True)
class VideoJob:
    gpu: str
    host_gib: int
    width: int
    height: int
    frames: int = 81
    flags: str = ""

    def _flags(self):
        size = f"--width={self.width}", f"--height={self.height}", f"--num-frames={self.frames}"
        return [DIFFUSION, *size, *self.flags.split()]

    def plan(self, folder):
        model = model_folder("wan22", folder)
        return yeto(folder, "shape", f"--gpu=ssh:1x{self.gpu}", f"--model={model}", *self._flags())

    def run(self, folder, gb=None):
        """`gb` replaces the GPU's memory in the trace."""
        data = folder / f"clip-{self.width}x{self.height}x{self.frames}"
        if not data.exists():
            write_clips(data, 1, (self.width, self.height), self.frames, fps=16)
        model, flags = model_folder("wan22", folder), [*self._flags(), f"--data={data}"]
        found = trace(model, gb, flags, ranks=1, gpu=self.gpu, host_bytes=self.host_gib << 30)
        return Result(self, self.plan(folder), found)
