"""Builds a search index of a website with Markdown pages. docs/start/search-index.md shows how to run it."""

import functools
import os
import re
from urllib.parse import urljoin
from urllib.request import urlopen

import numpy as np
import onnxruntime
from tokenizers import Tokenizer

import tiflow


@functools.cache  # each worker process loads the model once
def load_model():
    tokenizer = Tokenizer.from_file("model/tokenizer.json").compile()
    return tokenizer, onnxruntime.InferenceSession("model/model.onnx")


@tiflow.task(batch_size=32, batch_wait="2s")
def embed(texts):
    """Return one vector of length 1 for each text. Callers pass a single text."""
    tokenizer, model = load_model()
    batch = tokenizer.encode_batch(texts)
    ids = np.array([text.ids for text in batch])
    mask = np.array([text.attention_mask for text in batch])
    (tokens,) = model.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)})
    vectors = (tokens * mask[:, :, None]).sum(axis=1)
    return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)


@tiflow.task(retries=5, timeout="30s", limit=tiflow.Limit("website", rate="2/s"))
def fetch(url):
    with urlopen(url) as response:
        return response.read().decode()


@tiflow.task
def publish(path, urls, vectors):
    section_urls = np.repeat(urls, [len(page) for page in vectors])
    np.savez(f"{path}.new.npz", urls=section_urls, vectors=np.concatenate(vectors))
    os.replace(f"{path}.new.npz", path)  # readers see either the old index or the new one


@tiflow.workflow
def build_index(home, path):
    links = re.findall(r"\]\(([\w/-]+\.md)\)", fetch(home))
    urls = sorted({urljoin(home, link) for link in links})
    # The sections of a page are embedded while the later pages are still being fetched.
    sections = [embed.map(page.result().split("\n## ")) for page in fetch.map(urls)]
    vectors = [tiflow.gather(futures) for futures in sections]
    tiflow.signal("approve").result(timeout="7d")
    publish(path, urls, vectors)
    return f"published {len(urls)} pages"


@tiflow.task
def ask(path, question):
    """Return the URL of the page that best answers a question."""
    index = np.load(path)
    similarities = index["vectors"] @ embed(question)
    return str(index["urls"][similarities.argmax()])
