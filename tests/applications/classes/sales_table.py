"""A pandas table with strings, timestamps and missing values."""

import pandas as pd

import rayraft
from tests.applications.classes.base import Seeded


class SalesTable(Seeded):
    def __init__(self, checkpoint, seed=None):
        super().__init__(seed)
        self.sales = pd.read_csv(checkpoint, names=["amount"]).assign(shop="web", time=pd.Timestamp("2024-01-01"))

    @rayraft.command
    def append(self, rows):
        self.sales = pd.concat([self.sales, rows], ignore_index=True)
        return len(self.sales)

    @rayraft.command
    def refund(self, row):
        self.sales.loc[row, "amount"] = 0.0

    @rayraft.query
    def totals(self):
        return self.sales.groupby("shop")["amount"].sum()

    @rayraft.query
    def table(self):
        return self.sales


def write(app, step):
    time = pd.Timestamp("2024-01-02") + pd.Timedelta(days=step)
    app.refund(step)
    return app.append(pd.DataFrame({"amount": [step + 0.5, None], "shop": [f"shop-{step % 3}", "web"], "time": time}))


def read(app):
    return app.totals().to_dict(), app.table().to_csv()
