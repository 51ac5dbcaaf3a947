"""Models of PyKEEN and PyTorch Geometric, as in docs/guides/graphs-and-language-models.md."""

#: The models of Ali et al., "Bringing Light Into the Dark", 2021, except UM, which ignores
#: relations. The list was fixed before any of them had run, so do not replace one that fails.
MODELS = [
    *("ComplEx", "ConvE", "ConvKB", "DistMult", "ERMLP", "HolE", "KG2E", "MuRE", "NTN", "ProjE"),
    *("QuatE", "RESCAL", "RotatE", "SE", "SimplE", "TransD", "TransE", "TransH", "TransR"),
    "TuckER",
]
