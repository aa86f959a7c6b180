"""Compares a job with the same command on one machine. Each check yields a sentence for each difference."""

import math
import re
from collections import Counter, defaultdict

from tests.whole_job.draw import BATCH_SIZE, SLOTS, TAKEOVERS
from tests.whole_job.runs import notes


class Comparison:
    """`steps` are the optimizer steps that count: none that a resume has undone.

    A joiner's first step is `uncertain`: it counts only if the job has had no round meanwhile.
    """

    def __init__(self, draw, alone, job):
        self.draw, self.command, self.job = draw, draw.command, job
        [self.alone] = alone.steps_by_process()
        self.processes = job.history.steps_by_process()
        firsts = {one.run: one.step for one, *_ in self.processes if one.machine == job.launchers[one.run]}
        joiners = {event.machines[0] for event in draw.events if event.kind == "join"}
        self.restarts = [event for event in draw.events if event.begins_run]
        taken_over = {run for run, event in enumerate(self.restarts, 1) if event.kind in TAKEOVERS}
        self.steps, self.uncertain = [], []
        for steps in self.processes:
            has_joined = steps[0].machine in joiners or steps[0].step != firsts[steps[0].run]  # or is late for a resume
            has_joined |= steps[0].run in taken_over and steps[0].machine != job.launchers[steps[0].run]
            joiners.discard(steps[0].machine)
            undone_from = min((step for run, step in firsts.items() if run > steps[0].run), default=math.inf)
            self.steps += [one for one in steps[has_joined:] if one.step < undone_from]
            self.uncertain += steps[:has_joined]
        self.steps.sort(key=lambda one: one.step)
        self.before = self.alone[: job.first_step]
        """The steps of the plain checkpoint."""
        self.lag = 2 * max((one.values["round"] for one in self.steps), default=0)
        """The job learns of an event within so many steps: a round, and the delay of its result."""
        self.slack = self.lag * min(len({one.machine for one in self.steps}), len(draw.events) + 1)
        """The same in one machine's steps."""

    def differences(self):
        if not self.steps:
            return ["the job has taken no step"]
        checks = (self.samples, self.settings, self.rates, self.equal_rates, self.callbacks, self.model, self.last_line)
        checks += (self.accumulation, self.saves, self.random_numbers, self.optimizer_state)
        checks += (self.last_rate, self.progress, self.mean_loss, self.average)
        return [f"{check.__name__}: {text}" for check in checks for text in check()]

    def samples(self):
        command = self.command
        times = Counter(sample for one in self.before + self.steps + self.uncertain for sample in one.samples)
        # Each event may repeat one machine's samples, and all machines take the last step.
        spare = (len(self.draw.events) * self.lag + 2 * SLOTS) * command.per_step
        if (asked := command.samples) is None:
            if (last := self.steps[-1].step + 1) != command.steps_alone:
                yield f"the job ended at step {last}, not {command.steps_alone}"
            return
        if not asked <= times.total() <= asked + spare:
            yield f"{times.total()} were trained on, for {asked} and at most {spare} more"
        # Only the Trainer can tell which samples of an epoch its checkpoint has seen.
        epochs = (command.epochs or 0) - (bool(self.before) and command.loop != "trainer")
        if starved := sum(times[sample] < epochs for sample in range(command.size)):
            yield f"{starved} were trained on fewer than {epochs} times"

    def settings(self):
        """The checkpoint's hold after a resume. Another optimizer has its own."""
        changed_at = math.inf
        for run, event in enumerate(self.restarts, 1):
            if event.change == "optimizer":
                changed_at = run
        right = self.alone[0].values["settings"]
        for one in self.steps:
            if one.values["settings"] != (right if one.run < changed_at else [0.9, 0.999, right[-1]]):
                yield f"machine {one.machine} has {one.values['settings']} in step {one.step}, and alone {right}"
                return

    def rates(self):
        """At each share of the data, the rate is that of one machine. With `--resume`, a changed rate applies."""
        rates, trained = [one.rate for one in self.alone], len(self.before)
        for one in self.steps:
            window = rates[one.step : one.step + 1]
            if self.command.samples:
                window = rates[max(min(int(trained), len(rates) - 1) - self.slack, 0) : int(trained) + self.slack]
            if not window or not min(window) * 0.999 <= one.rate / self.rate_factor(one.run) <= max(window) * 1.001:
                yield f"machine {one.machine} has {one.rate:.4g} in step {one.step}, after {trained} steps' samples"
                return
            trained += len(one.samples) / self.command.per_step

    def rate_factor(self, run):
        """The factor by which the resumes up to this run have changed the rate."""
        return 3 ** sum(event.kind == "resume" and event.change == "rate" for event in self.restarts[:run])

    def last_rate(self):
        """A script's own limit does not cut its schedule short. The job's last step stands for one of each machine."""
        last, right = self.steps[-1].rate / self.rate_factor(self.steps[-1].run), self.alone[-2 * SLOTS].rate
        if self.command.shape and last > right:
            yield f"the schedule ends at {last:.4g}, and alone at {self.alone[-1].rate:.4g}"

    def progress(self):
        """What a Lightning module computes from the trainer's estimate reaches 1 with the end of the last step."""
        if self.command.estimates:
            last, highest = self.steps[-1], max(one.values["progress"] for one in self.steps)
            if highest >= 1 or not math.isclose(last.values["progress"], last.step / (last.step + 1)):
                yield f"it is {last.values['progress']:.3f} in the last step, {last.step}, and at most {highest:.3f}"

    def mean_loss(self):
        for one in self.job.history.records:
            if "mean" in one.values and not math.isclose(one.values["mean"], one.values["true mean"], rel_tol=1e-4):
                yield f"machine {one.machine} logs {one.values} in step {one.step}"

    def average(self):
        """The moving average survives each restart. All machines save the same one, which is not just the model."""
        if (untrained := self.alone[0].values.get("average")) is None:
            return
        for first, *_ in self.processes:
            if first.step and first.machine == self.job.launchers[first.run] and first.values["average"] == untrained:
                yield f"machine {first.machine} begins it anew in step {first.step}"
        averages = self.saved("average")
        if len(distinct := set(averages.values())) > 1:
            yield f"the machines end with {averages}"
        if distinct & {untrained, *self.saved("model").values()}:
            yield "it is a copy of the first or the last weights"

    def saved(self, name):
        return {number: notes(self.job.history, "model", number)[-1].values[name] for number in self.job.outputs}

    def accumulation(self):
        """Machines that begin together divide it at once. No step has more batches than the script's."""
        command = self.command
        sizes = {len(one.samples) / BATCH_SIZE for one in self.steps}
        allowed = set(range(1 if command.may_divide else command.accumulation, command.accumulation + 1))
        if not sizes <= allowed:
            yield f"steps have {sizes} batches, for an accumulation of {command.accumulation}"
        first = len(self.steps[0].samples) // BATCH_SIZE
        if command.may_divide and first != math.ceil(command.accumulation / self.draw.machines):
            yield f"{self.draw.machines} machines begin with {first} of {command.accumulation} batches"

    def saves(self):
        """In a job that divides its accumulation, a framework saves after the same samples as on one machine."""
        command = self.command
        changes_optimizer = any(event.change == "optimizer" for event in self.draw.events)
        if not (command.may_divide and command.saves and command.loop in ("trainer", "lightning")) or changes_optimizer:
            return
        found = [
            len(self.before) + sum(len(one.samples) for one in self.steps if one.step < note.step) / command.per_step
            for note in self.job.saves()
        ]
        wanted = range(len(self.before) + command.save_interval, command.steps_alone, command.save_interval)
        if missed := [step for step in wanted if all(abs(step - other) > self.slack for other in found)]:
            yield f"there is no checkpoint near one machine's steps {missed}, but at {found}"
        if len({note.step for note in self.job.saves()}) > len(wanted) + 1 + len(self.draw.events):
            yield f"there are more checkpoints than on one machine, at {found}"

    def optimizer_state(self):
        """All machines keep it in a takeover from the job's checkpoint."""
        for first, *_ in self.processes:
            is_takeover = first.run and self.restarts[first.run - 1].kind in TAKEOVERS[:2]
            if is_takeover and first.machine in self.restarts[first.run - 1].machines and first.updates == 1:
                yield f"machine {first.machine} begins anew in step {first.step}"

    def random_numbers(self):
        machines = defaultdict(set)
        for one in self.steps:
            # The first machine draws what it would without gradkv, whichever machine that is.
            machines[self.job.launchers[one.run], one.values["random"]].add(one.machine)
        if self.command.loop != "bare" and len(shared := max(machines.values(), key=len)) > 1:
            yield f"machines {shared} draw the same number"

    def equal_rates(self):
        rates = defaultdict(dict)
        for one in self.steps:
            rates[one.run, one.step][one.machine] = one.rate
        for (_, step), by_machine in rates.items():
            if not math.isclose(min(by_machine.values()), max(by_machine.values()), rel_tol=1e-6):
                yield f"the machines have {by_machine} in step {step}"
                return

    def callbacks(self):
        if self.command.shape:  # it acts by its own count
            return
        for steps in self.processes:
            acted = {
                note.step for note in notes(self.job.history, "acted", steps[0].machine) if note.pid == steps[0].pid
            }
            present = range(steps[1].step + 1, steps[-1].step) if len(steps) > 1 else ()
            if missed := [step for step in present if step % self.command.interval == 0 and step not in acted]:
                yield f"machine {steps[0].machine} did not act at {missed}"

    def model(self):
        models = self.saved("model")
        if len(set(models.values())) > 1:
            yield f"the machines end with {models}"

    def last_line(self):
        command, output = self.command, self.job.outputs[self.job.launchers[-1]]
        line = output.splitlines()[-1]
        asked, unit = (command.samples, "samples") if command.samples else (command.steps_alone, "steps")
        found = re.search(rf"the job has succeeded: ([\d,]+) {unit} trained, {asked:,} asked for[;.]", output)
        seen = sum(len(one.samples) for one in self.before + self.steps + self.uncertain) if command.samples else asked
        if not found or not asked <= int(found[1].replace(",", "")) <= seen:
            yield f"the machines have trained on {seen} {unit}, and the job ends with {line!r}"
        if repeats := re.search(r"repeats took the place of (\d+)", output):
            joins = sum(event.kind == "join" or event.begins_run for event in self.draw.events)
            if command.epochs or int(repeats[1]) > joins * self.lag * command.per_step:
                yield f"joiners do not explain the repeats in {line!r}"
        if alarms := re.findall(
            r".*(?:may be faulty|well above its best|takes no optimizer step).*",
            "".join(self.job.outputs.values()),
        ):
            yield f"a false alarm: {alarms[0]}"
