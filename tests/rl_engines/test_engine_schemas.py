# SPDX-License-Identifier: Apache-2.0
"""An engine pool follows a JSON schema."""

import asyncio
import json

import jsonschema
import pytest
from shared.models.chat_fixtures import make_model
from shared.rl.rl_engine_fixtures import PROMPT, engine_options, servers

from yeto.engines import open_engines
from yeto.engines.grammars import check_schema
from yeto.errors import YetoError
from yeto.rl.ports import Sampling
from yeto.rl.prompts.chat import ChatTokenizer

PROPERTIES = {
    "label": {"enum": ["pin", "café"]},
    "score": {"type": "integer", "minimum": 1, "maximum": 5},
}
SCHEMA = dict(
    type="object", properties=PROPERTIES, required=list(PROPERTIES), additionalProperties=False
)


@pytest.mark.slow(reason="starts a server twice")
def test_answers_follow_their_own_schemas_also_when_the_server_dies(tmp_path):
    base = make_model(tmp_path / "base", "qwen", max_position_embeddings=2000)
    chat = ChatTokenizer(base)

    async def check():
        async with open_engines(engine_options(base), base, tmp_path, [0], True) as pool:

            async def ask(schema, seed=0):
                sampling = Sampling(900, chat.stop_ids, seed=seed, schema=json.dumps(schema))
                new = await pool.generate(PROMPT, sampling)
                assert new.finish == "stop"
                jsonschema.validate(json.loads(chat.decode(new.ids[:-1])), schema)
                return tuple(new.ids)

            await pool.activate(None)
            free = Sampling(30, (), seed=1)
            alone = await pool.generate(PROMPT, free)
            asked = [ask(one, seed) for seed in range(4) for one in (SCHEMA, PROPERTIES["label"])]
            beside, *answers = await asyncio.gather(pool.generate(PROMPT, free), *asked)
            assert beside.ids == alone.ids and len(set(answers)) > 4

            (slot,) = pool._slots
            long = asyncio.create_task(ask({"const": "~" * 700}))
            while not slot.answered:
                await asyncio.sleep(0.001)  # Polls; the pool has no event for a received token.
            (server,) = servers()
            server.kill()
            await long
            assert servers()[0].pid != server.pid

    asyncio.run(check())


@pytest.mark.parametrize(
    "text, said",
    [
        ("{", "is not valid JSON"),
        ("[]", "in the form of an object"),
        ('{"type": "text"}', r"not a valid JSON schema: at \$.type"),
        ('{"$ref": "other.json"}', "cannot be enforced: .*other.json"),
        ('{"uniqueItems": true, "x-guidance": {"lenient": true}}', "enforced: .*uniqueItems"),
        ('{"type": "string", "minLength": 3, "maxLength": 1}', "enforced: .*Unsatisfiable"),
    ],
)
def test_a_schema_that_cannot_be_enforced_is_refused(text, said):
    with pytest.raises(YetoError, match=said):
        check_schema(text)
