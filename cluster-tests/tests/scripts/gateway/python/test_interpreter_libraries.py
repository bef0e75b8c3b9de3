"""Each default library of `code-interpreter-v1` displays its results."""

import re
from pathlib import Path

import pytest
from e2b_code_interpreter import Sandbox

LIBRARIES = Path(__file__).parents[5] / "node/templates/src/builtin/interpreter/libraries.txt"
PRELUDE = """
import matplotlib.pyplot as plt, numpy as np, pandas as pd
df = pd.DataFrame({'x': range(30), 'y': np.arange(30) ** 2})
pixels = np.eye(32, dtype='uint8') * 255
"""
PNG = ("png", "iVBORw0KGgo")
# The library, a cell, a field of one of its results, and a part of that field.
CELLS = [
    ("aiohttp", "import aiohttp\nasync with aiohttp.ClientSession() as s: pass\ns.closed", "text", "True"),
    ("beautifulsoup4", "import bs4; bs4.BeautifulSoup('<p>one', 'lxml').p.text", "text", "one"),
    (
        "bokeh",
        "import bokeh.plotting as b; b.output_notebook(); f = b.figure(); f.line(df.x, df.y); b.show(f)",
        "javascript",
        '"Line"',
    ),
    ("imageio", "import imageio.v3 as i; i.imwrite('a.gif', pixels); plt.imshow(i.imread('a.gif')[0])", *PNG),
    ("kaleido", "import plotly.express as px; px.line(df).show(renderer='png')", *PNG),
    ("nltk", "import nltk; nltk.FreqDist('aab').plot()", *PNG),
    ("numpy", "np.trapz([1, 3])", "text", "2.0"),
    ("opencv-python-headless", "import cv2; plt.imshow(cv2.Canny(pixels, 50, 100))", *PNG),
    ("openpyxl", "df.to_excel('a.xlsx'); pd.read_excel('a.xlsx')", "html", "841"),
    ("pandas", "df.style.background_gradient()", "html", "background-color"),
    (
        "pandas",
        "df.fillna(method='ffill').set_index(pd.date_range('2020', periods=30, freq='M')).plot()",
        *PNG,
    ),
    ("pandas", "pd.Timestamp('2020-01-01', tz='US/Eastern')", "text", "-0500"),
    ("plotly", "import plotly.graph_objects as go; go.Figure(go.Bar(y=[1, 2])).show()", "html", '"y":[1,2]'),
    ("plotly", "import plotly.express as px; px.scatter(df, 'x', 'y', trendline='ols')", "html", "OLS"),
    ("pytest", "import pytest; pytest.approx(1.5)", "text", "1.5"),
    ("python-docx", "import docx; docx.Document().add_heading('Title').text", "text", "Title"),
    ("pytz", "import pytz; pytz.timezone('Asia/Tokyo')", "text", "Tokyo"),
    ("pyyaml", "import yaml; yaml.safe_load('key: 1')", "json", "key"),
    ("requests", "import requests; requests.get('http://127.0.0.1:49999/health')", "text", "200"),
    ("scikit-image", "from skimage import data, filters; plt.imshow(filters.sobel(data.camera()))", *PNG),
    ("scikit-learn", "from sklearn.linear_model import Ridge; Ridge().fit(df[['x']], df.y)", "html", "Ridge"),
    (
        "scikit-learn",
        "import sklearn.linear_model as m; m.LogisticRegression().fit(df, df.x > 9).score(df, df.x > 9)",
        "text",
        "1.0",
    ),
    ("scipy", "import scipy.cluster.hierarchy as h; h.dendrogram(h.linkage(df)); plt.show()", *PNG),
    ("seaborn", "import seaborn as sns; sns.heatmap(df.corr(), annot=True)", *PNG),
    (
        "soundfile",
        "import IPython, soundfile as s; s.write('a.wav', df.x / 30, 8000); IPython.display.Audio('a.wav')",
        "html",
        "<audio",
    ),
    (
        "statsmodels",
        "import statsmodels.formula.api as f; f.ols('y ~ x', df).fit().summary()",
        "html",
        "R-squared",
    ),
    ("sympy", "import sympy; sympy.sqrt(8)", "latex", r"2 \sqrt{2}"),
    ("tabulate", "df.to_markdown()", "text", "| 841 |"),
    ("textblob", "import textblob; textblob.TextBlob('great').sentiment", "text", "polarity=0.8"),
    ("tqdm", "from tqdm.auto import tqdm; sum(tqdm(range(5)))", "text", "10"),
    ("xarray", "df.to_xarray()", "html", "xarray.Dataset"),
    ("xlrd", "import xlrd; xlrd.xldate_as_datetime(43831, 0)", "text", "2020, 1, 1"),
]
CHART = "plt.plot([-1, 1]); plt.title('销售 あ 한', weight='bold'); plt.xlabel('月'); plt.savefig('a.pdf')"


@pytest.fixture(scope="module")
def box():
    with Sandbox.create(timeout=1800) as sandbox:
        assert sandbox.run_code(PRELUDE).error is None
        yield sandbox


def test_every_library_has_a_cell():
    assert set(re.findall(r"^\w[\w-]*", LIBRARIES.read_text(), re.MULTILINE)) == {cell[0] for cell in CELLS}


@pytest.mark.parametrize(("code", "field", "part"), [pytest.param(*cell[1:], id=cell[0]) for cell in CELLS])
def test_a_library_displays_its_result(box, code, field, part):
    cell = box.run_code(code)
    assert cell.error is None
    assert any(part in (getattr(result, field) or "") for result in cell.results)


@pytest.mark.parametrize(
    "setup",
    [
        "pass",
        "import seaborn; seaborn.set_theme()",
        "plt.style.use('default')",
        "plt.rcParams['font.sans-serif'] = ['SimHei']",
        "plt.rcParams['font.family'] = 'Malgun Gothic'",
    ],
)
def test_east_asian_labels_have_glyphs(box, setup):
    cell = box.run_code(f"with plt.rc_context(): {setup}; {CHART}; plt.show()")
    assert (cell.error, cell.logs.stderr) == (None, []) and cell.results[0].png


def test_scripts_have_the_glyphs_too(box):
    box.files.write("/tmp/chart.py", f"import matplotlib.pyplot as plt; {CHART}")
    assert "missing" not in box.commands.run("python3 chart.py", cwd="/tmp").stderr
