"""Writes testdata/optimizer/*.json: the results of PyTorch's optimizers on fixed gradients.

    python crates/core/golden/optimizers.py        # requires only torch 2.11 (CPU)

Each case starts from `weights` (table rows, or a single row for a dense tensor) and applies
`steps`, each of which has gradients for the listed rows. Every number is the exact decimal form of
an f32. `schedules.json` instead holds the learning rates of PyTorch's schedulers.
"""

import json
import pathlib

import torch

ROWS, DIM, STEPS = 3, 11, 20


def inputs(seed, scale=1.0):
    """Returns initial weights and each step's (rows, gradients). Only row 0 is in every step."""
    generator = torch.Generator().manual_seed(seed)
    weights = torch.randn(ROWS, DIM, generator=generator) * 0.1
    steps = []
    for step in range(STEPS):
        rows = [row for row in range(ROWS) if step % (row + 1) == 0]
        steps.append((rows, torch.randn(len(rows), DIM, generator=generator) * scale))
    return weights, steps


def dense(weights, steps):
    """Reduces the inputs to a dense tensor: a single row that is updated in every step."""
    return weights[:1].clone(), [([0], gradients[:1].clone()) for _, gradients in steps]


def run_torch(factory, weights, steps, slots, sparse):
    """Runs one torch optimizer on all rows. `slots` names its state tensors."""
    parameter = torch.nn.Parameter(weights.clone())
    optimizer = factory([parameter])
    for rows, gradients in steps:
        if sparse:
            parameter.grad = torch.sparse_coo_tensor([rows], gradients, parameter.shape).coalesce()
        else:
            parameter.grad = gradients.clone()
        optimizer.step()
    return parameter.data, [optimizer.state[parameter][slot] for slot in slots]


def run_torch_per_row(factory, weights, steps, slots, clip=None):
    """Like `run_torch`, but with one parameter per row, which gives lazy updates.

    torch changes neither the value nor the state of a parameter that has no gradient.
    """
    rows = [torch.nn.Parameter(row.clone()) for row in weights]
    optimizer = factory(rows)
    for updated, gradients in steps:
        for index, row in enumerate(rows):
            row.grad = gradients[updated.index(index)].clone() if index in updated else None
            if clip is not None and row.grad is not None:
                torch.nn.utils.clip_grad_norm_([row], clip)
        optimizer.step()
    state = [torch.stack([optimizer.state[row][slot] for row in rows]) for slot in slots]
    return torch.stack([row.data for row in rows]), state


def every_row(weights, steps):
    """Changes the inputs so that every step updates every row.

    This makes torch's per-parameter step count equal to Downpour's per-table count.
    """
    return weights, [
        (list(range(ROWS)), gradients[:1] + 0.5 * torch.arange(ROWS).reshape(-1, 1)) for _, gradients in steps
    ]


def reference_ftrl(alpha, beta, l1, l2):
    """Algorithm 1 of McMahan et al. (2013), element by element in f64.

    z is initialized from the initial weight.
    """

    def run(weights, steps):
        def element(row, column):
            w = float(weights[row][column])
            n = 0.0
            z = -(w * (beta / alpha + l2) + (l1 if w > 0 else -l1 if w < 0 else 0.0))
            for rows, gradients in steps:
                if row in rows:
                    g = float(gradients[rows.index(row)][column])
                    sigma = ((n + g * g) ** 0.5 - n**0.5) / alpha
                    z += g - sigma * w
                    n += g * g
                    sign = 1.0 if z > 0 else -1.0
                    w = 0.0 if abs(z) <= l1 else -(z - sign * l1) / ((beta + n**0.5) / alpha + l2)
            return w, z, n

        table = torch.tensor(
            [[element(row, column) for column in range(DIM)] for row in range(len(weights))], dtype=torch.float64
        )
        return table[:, :, 0], [table[:, :, 1], table[:, :, 2]]

    return run


def rowwise_adagrad(learning_rate, epsilon, initial):
    """Row-wise Adagrad, which torch does not provide.

    Follows EXACT_ROWWISE_ADAGRAD in FBGEMM (fbgemm_gpu, embedding_optimizer_rowwise_adagrad): each
    row has one accumulator, to which the mean of the squared gradients is added.
    """

    def run(weights, steps):
        weights, moment = weights.clone(), torch.full((ROWS, 1), initial)
        for rows, gradients in steps:
            moment[rows] += gradients.pow(2).mean(dim=1, keepdim=True)
            weights[rows] -= learning_rate / (moment[rows].sqrt() + epsilon) * gradients
        return weights, [moment]

    return run


def case(name, hyper, weights, steps, result):
    final, slots = result
    return {
        "name": name,
        **hyper,
        "weights": weights.tolist(),
        "steps": [{"rows": rows, "gradients": gradients.tolist()} for rows, gradients in steps],
        "expected_weights": final.tolist(),
        # The optimizer slots of each row, concatenated.
        "expected_state": torch.cat([slot.reshape(len(final), -1) for slot in slots], dim=1).tolist()
        if slots
        else [[] for _ in final],
    }


def sgd():
    weights, steps = inputs(1)
    factory = lambda p: torch.optim.SGD(p, lr=0.05)
    hyper = {"learning_rate": 0.05}
    dense_inputs = dense(weights, steps)
    return [
        case("dense", hyper, *dense_inputs, run_torch(factory, *dense_inputs, [], sparse=False)),
        case("rows", hyper, weights, steps, run_torch(factory, weights, steps, [], sparse=True)),
    ]


def adagrad():
    cases = []
    for name, lr, eps, initial, scale in [
        ("defaults of torch", 0.01, 1e-10, 0.0, 1.0),
        ("initial accumulator", 0.05, 1e-7, 0.1, 1.0),
        ("large epsilon, small gradients", 0.1, 1e-2, 0.0, 1e-3),
    ]:
        weights, steps = inputs(2, scale)
        factory = lambda p: torch.optim.Adagrad(p, lr=lr, eps=eps, initial_accumulator_value=initial)
        hyper = {"learning_rate": lr, "epsilon": eps, "initial_accumulator": initial}
        dense_inputs = dense(weights, steps)
        cases.append(
            case(f"dense, {name}", hyper, *dense_inputs, run_torch(factory, *dense_inputs, ["sum"], sparse=False))
        )
        cases.append(
            case(f"rows, {name}", hyper, weights, steps, run_torch(factory, weights, steps, ["sum"], sparse=True))
        )
    return cases


def rowwise():
    cases = []
    for name, lr, eps, initial in [("no start value", 0.05, 1e-8, 0.0), ("initial accumulator", 0.02, 1e-5, 0.1)]:
        weights, steps = inputs(3)
        hyper = {"learning_rate": lr, "epsilon": eps, "initial_accumulator": initial}
        cases.append(case(name, hyper, weights, steps, rowwise_adagrad(lr, eps, initial)(weights, steps)))
    return cases


def adam():
    cases = []
    for name, lr, betas, eps in [
        ("defaults of torch", 1e-3, (0.9, 0.999), 1e-8),
        ("other betas", 0.02, (0.8, 0.95), 1e-4),
    ]:
        weights, steps = inputs(4)
        factory = lambda p: torch.optim.Adam(p, lr=lr, betas=betas, eps=eps)
        hyper = {"learning_rate": lr, "beta1": betas[0], "beta2": betas[1], "epsilon": eps}
        dense_inputs = dense(weights, steps)
        cases.append(
            case(
                f"dense, {name}",
                hyper,
                *dense_inputs,
                run_torch(factory, *dense_inputs, ["exp_avg", "exp_avg_sq"], sparse=False),
            )
        )
    # SparseAdam adds epsilon before the bias correction, so it matches only for a tiny epsilon.
    weights, steps = inputs(5)
    factory = lambda p: torch.optim.SparseAdam(p, lr=0.01, betas=(0.9, 0.999), eps=1e-15)
    hyper = {"learning_rate": 0.01, "beta1": 0.9, "beta2": 0.999, "epsilon": 1e-15}
    cases.append(
        case(
            "rows, SparseAdam",
            hyper,
            weights,
            steps,
            run_torch(factory, weights, steps, ["exp_avg", "exp_avg_sq"], sparse=True),
        )
    )
    return cases


def momentum():
    cases = []
    for name, lr, mu, nesterov in [("heavy ball", 0.05, 0.9, False), ("Nesterov", 0.02, 0.8, True)]:
        weights, steps = inputs(6)
        factory = lambda p: torch.optim.SGD(p, lr=lr, momentum=mu, nesterov=nesterov)
        hyper = {"learning_rate": lr, "momentum": mu, "nesterov": nesterov}
        cases.append(case(name, hyper, weights, steps, run_torch_per_row(factory, weights, steps, ["momentum_buffer"])))
    return cases


def rms_prop():
    cases = []
    for name, lr, alpha, eps, mu in [("defaults of torch", 0.01, 0.99, 1e-8, 0.0), ("momentum", 0.003, 0.9, 1e-3, 0.9)]:
        weights, steps = inputs(7)
        factory = lambda p: torch.optim.RMSprop(p, lr=lr, alpha=alpha, eps=eps, momentum=mu)
        hyper = {"learning_rate": lr, "alpha": alpha, "epsilon": eps, "momentum": mu}
        slots = ["square_avg"] + (["momentum_buffer"] if mu else [])
        cases.append(case(name, hyper, weights, steps, run_torch_per_row(factory, weights, steps, slots)))
    return cases


def adam_w():
    cases = []
    for name, lr, betas, eps, decay in [
        ("defaults of torch", 1e-3, (0.9, 0.999), 1e-8, 1e-2),
        ("strong decay", 0.02, (0.8, 0.95), 1e-4, 0.5),
    ]:
        weights, steps = every_row(*inputs(8))
        factory = lambda p: torch.optim.AdamW(p, lr=lr, betas=betas, eps=eps, weight_decay=decay)
        hyper = {"learning_rate": lr, "beta1": betas[0], "beta2": betas[1], "epsilon": eps, "weight_decay": decay}
        cases.append(
            case(name, hyper, weights, steps, run_torch_per_row(factory, weights, steps, ["exp_avg", "exp_avg_sq"]))
        )
    return cases


def ftrl():
    cases = []
    for name, alpha, beta, l1, l2, start in [
        ("from zero", 0.1, 1.0, 0.0, 0.0, 0.0),
        ("from zero, regularised", 0.05, 1.0, 2.0, 0.5, 0.0),
        ("from other weights, regularised", 0.5, 0.5, 0.25, 0.125, 1.0),
    ]:
        weights, steps = inputs(9)
        weights = weights * start
        hyper = {"learning_rate": alpha, "beta": beta, "l1": l1, "l2": l2}
        cases.append(case(name, hyper, weights, steps, reference_ftrl(alpha, beta, l1, l2)(weights, steps)))
    return cases


def modified():
    """Cases for per-row gradient clipping and L2 decay (torch's `weight_decay`).

    The gradients are large because torch adds 1e-6 to the norm and Downpour does not.
    """
    cases = []
    for name, clip, decay in [("clipped", 20.0, 0.0), ("decay", None, 0.1), ("clipped, decay", 20.0, 0.1)]:
        for rule, factory, slots in [
            ("sgd", lambda p: torch.optim.SGD(p, lr=0.01, weight_decay=decay), []),
            ("adagrad", lambda p: torch.optim.Adagrad(p, lr=0.01, eps=1e-10, weight_decay=decay), ["sum"]),
            ("adam", lambda p: torch.optim.Adam(p, lr=0.01, weight_decay=decay), ["exp_avg", "exp_avg_sq"]),
        ]:
            weights, steps = every_row(*inputs(10, 7.0)) if rule == "adam" else inputs(10, 7.0)
            hyper = {"rule": rule, "learning_rate": 0.01, "clip_row_norm": clip, "l2_decay": decay}
            cases.append(
                case(f"{rule}, {name}", hyper, weights, steps, run_torch_per_row(factory, weights, steps, slots, clip))
            )
    return cases


def schedules():
    """Returns the learning rates of torch's schedulers at clocks 0, 1, and so on."""
    from torch.optim.lr_scheduler import ConstantLR, CosineAnnealingLR, LinearLR, SequentialLR, StepLR

    cases = []
    for name, parameters, factory in [
        ("constant", {}, lambda o: ConstantLR(o, factor=1.0)),
        ("step", {"every": 7, "factor": 0.3}, lambda o: StepLR(o, step_size=7, gamma=0.3)),
        ("cosine", {"steps": 25, "floor": 0.001}, lambda o: CosineAnnealingLR(o, T_max=25, eta_min=0.001)),
    ]:
        for warm_up in [0, 10]:
            optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], lr=0.05)
            if warm_up:
                warm_up_scheduler = LinearLR(optimizer, start_factor=1 / warm_up, total_iters=warm_up - 1)
                scheduler = SequentialLR(optimizer, [warm_up_scheduler, factory(optimizer)], milestones=[warm_up])
            else:
                scheduler = factory(optimizer)
            rates = []
            for _ in range(warm_up + 26):  # torch's cosine schedule rises again after this
                rates.append(optimizer.param_groups[0]["lr"])
                optimizer.step()
                scheduler.step()
            cases.append(
                {
                    "name": f"{name}, warm-up {warm_up}",
                    "then": name,
                    **parameters,
                    "warm_up_steps": warm_up,
                    "learning_rate": 0.05,
                    "expected": rates,
                }
            )
    return cases


def main():
    torch.set_num_threads(1)
    torch.sparse.check_sparse_tensor_invariants.enable()
    target = pathlib.Path(__file__).parent.parent / "testdata" / "optimizer"
    for factory in [sgd, momentum, adagrad, rowwise, rms_prop, adam, adam_w, ftrl, modified, schedules]:
        name, cases = "rowwise_adagrad" if factory == rowwise else factory.__name__, factory()
        source = (
            "written out in golden/optimizers.py"
            if factory in (rowwise, ftrl)
            else f"PyTorch {torch.__version__.split('+')[0]}"
        )
        lines = ",\n".join(json.dumps(c) for c in cases)
        (target / f"{name}.json").write_text(f'{{"source": "{source}", "cases": [\n{lines}\n]}}\n')


if __name__ == "__main__":
    main()
