"""Turns text into a unit vector. With MODEL=words it counts words, and needs no download."""

import os
import re
import zlib

import numpy as np
from numpy.typing import NDArray


class Model:
    def load(self) -> None:
        self.name = os.environ.get("MODEL", "Xenova/all-MiniLM-L6-v2")
        if self.name != "words":
            from huggingface_hub import hf_hub_download
            from onnxruntime import InferenceSession, SessionOptions
            from tokenizers import Tokenizer

            self.tokenizer = Tokenizer.from_file(hf_hub_download(self.name, "tokenizer.json")).compile()
            options = SessionOptions()
            options.intra_op_num_threads = 1  # Use one thread, and scale by running one worker per core.
            self.session = InferenceSession(hf_hub_download(self.name, "onnx/model.onnx"), options)

    def embed(self, text: str) -> NDArray[np.float32]:
        if self.name == "words":
            buckets = [zlib.crc32(word.encode()) % 384 for word in re.findall(r"\w+", text.lower())]
            vector = np.bincount(buckets or [0], minlength=384)
        else:
            ids = np.array([self.tokenizer.encode(text, padding=None).ids], np.int64)
            inputs = {"input_ids": ids, "attention_mask": np.ones_like(ids), "token_type_ids": np.zeros_like(ids)}
            vector = self.session.run(None, inputs)[0][0].mean(axis=0)
        return np.asarray(vector / np.linalg.norm(vector), np.float32)
