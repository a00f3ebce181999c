# SPDX-License-Identifier: Apache-2.0
"""An agent with one tool. It uses only the `openai` client, and knows nothing about training.

    yeto launch --training-mode rl --gpu local:1xcpu --model Qwen/Qwen3-0.6B --data rows.jsonl \\
        --custom-agent-function-path examples/rl/calculator_agent.py:run --reward-function math

A row is {"prompt": [{"role": "user", "content": "What is 317 * 29?"}], "answer": "9193"}.
"""

import json

from openai import AsyncOpenAI

MULTIPLY = {
    "type": "function",
    "function": {
        "name": "multiply",
        "description": "Multiplies two numbers.",
        "parameters": {
            "type": "object",
            "properties": {"a": {"type": "number"}, "b": {"type": "number"}},
            "required": ["a", "b"],
        },
    },
}


def multiply(arguments: str) -> str:
    try:
        numbers = json.loads(arguments)
        return f"{float(numbers['a']) * float(numbers['b']):.15g}"
    except (KeyError, TypeError, ValueError):
        return "error: give the numbers a and b"


async def run(base_url, prompt, metadata):
    messages = list(prompt)
    async with AsyncOpenAI(base_url=base_url) as client:
        while True:
            response = await client.chat.completions.create(
                model="policy", messages=messages, tools=[MULTIPLY]
            )
            message = response.choices[0].message
            messages.append(message)
            if not message.tool_calls:
                return
            for call in message.tool_calls:
                result = multiply(call.function.arguments)
                messages.append({"role": "tool", "tool_call_id": call.id, "content": result})
