"""Print the monthly bill of a few typical archives. It needs no cluster or store."""

from dataclasses import replace
from typing import Final, NamedTuple

from benchmarks.archive_model import DAY, SNAPSHOT_ENTRIES, SteadyLeader, SteadyLoad
from rayraft.archive.upload.tuning import WriterTuning

MONTH: Final = 30 * DAY
TYPICAL_LOADS: Final = {
    "1 GB, idle": SteadyLoad(10**9, 0.0),
    "10 MB, 1 put/min": SteadyLoad(10**7, 1 / 60),
    "10 MB, 1 put/s": SteadyLoad(10**7, 1.0),
    "1 GB, 1 put/min": SteadyLoad(10**9, 1 / 60),
    "1 GB, 1 put/s": SteadyLoad(10**9, 1.0),
    "10 GB, 1 put/s": SteadyLoad(10**10, 1.0),
    "1 GB, 100 puts/s": SteadyLoad(10**9, 100.0),
}


class MonthlyBill(NamedTuple):
    requests: float
    uploaded_bytes: float
    stored_bytes: float  # at the peak
    snapshots: float


def monthly_bill(load: SteadyLoad, scale: int) -> MonthlyBill:
    """Run the writer with the state, the retention period and all limits on the replay divided by ``scale``.

    That leaves the bytes and records per second unchanged, and divides the stored bytes by ``scale``.
    """
    tuning = WriterTuning()
    tuning = replace(
        tuning,
        snapshot_records=tuning.snapshot_records // scale,
        min_replay_bytes=tuning.min_replay_bytes // scale,
        snapshot_request_delay=tuning.snapshot_request_delay / scale,
    )
    load = replace(load, state_bytes=load.state_bytes // scale, retention=load.retention / scale)
    leader = SteadyLeader(load, tuning, SNAPSHOT_ENTRIES // scale)

    def totals_after(periods: float) -> tuple[float, int, int, int]:
        """Stop at the start of a snapshot's upload, so that the result covers whole cycles."""
        while leader.seconds < periods * load.retention:
            leader.step()
        uploads = leader.uploads
        while load.puts_per_second and leader.uploads == uploads:
            leader.step()
        return leader.seconds, leader.bucket.requests, leader.bucket.uploaded_bytes, leader.uploads

    first, last = totals_after(0.5), totals_after(1.6)  # retention has been deleting for more than a cycle
    seconds, requests, uploaded, uploads = (end - start for start, end in zip(first, last, strict=True))
    months = seconds / MONTH
    return MonthlyBill(requests / months, uploaded / months, leader.bucket.peak_bytes * scale, uploads / months / scale)


def main() -> None:
    print("| State and load | Requests | Snapshots | Uploaded | Stored |\n| --- | ---: | ---: | ---: | ---: |")
    for name, load in TYPICAL_LOADS.items():
        bill = monthly_bill(load, 100 if load.puts_per_second >= 1 else 10)
        sizes = f"{bill.uploaded_bytes / 1e9:,.2f} GB | {bill.stored_bytes / 1e9:,.2f} GB"
        print(f"| {name} | {round(bill.requests, -3):,.0f} | {bill.snapshots:,.0f} | {sizes} |", flush=True)


if __name__ == "__main__":
    main()
