"""Files for several runtimes from one fit, the verdicts on them, and the limit."""

import hashlib
import json
import re
import shutil
from importlib.metadata import version
from pathlib import Path

import onnx
import pytest
import tiny
import torch
import yaml
from jobs import ROWS, SMALL, contents, end_wandb, execute, quantize, refused
from layouts import shot, write_all, write_evaluation
from torch import nn

from ptq4vm.deploy.onnx.saving import save_graph, stored_description
from ptq4vm.errors import PTQ4VMError
from ptq4vm.models import from_module
from ptq4vm.pipeline import QuantizeResult, release_run
from ptq4vm.pipeline.report.evaluations import read_evaluations

pytestmark = [pytest.mark.filterwarnings("ignore::UserWarning"), pytest.mark.slow]
RELEASE = "quantize --data clips --output run --export true"
RUN = QuantizeResult(Path("run"))


@pytest.fixture(autouse=True)
def _clips(command, monkeypatch):
    monkeypatch.setattr("ptq4vm.pipeline.timing._ROUNDS", 1)
    torch.manual_seed(0)
    network = tiny.TinyMatting()
    network.head.weight.data *= 8  # so that noise changes alpha by whole grey levels
    torch.save(network.state_dict(), "tiny.pth")
    write_all(Path("clips/a"), shot(0, 4, 32, 48))
    write_all(Path("clips/held_out/wide"), shot(1, 3, 64, 576))
    write_all(Path("clips/held_out/tall"), shot(2, 3, 48, 32))


@pytest.fixture
def _no_speed(monkeypatch):
    monkeypatch.setattr("ptq4vm.pipeline.timing.measure_speed", lambda *_, **__: [])


def test_each_target_gets_a_judged_file_and_a_later_one_reuses_the_fit(
    command, monkeypatch, capsys
):
    assert command(RELEASE, "--target=[openvino, onnxruntime]") == 0
    assert RUN.passed is None
    monkeypatch.setattr("ptq4vm.pipeline.recipes.run_fits.run_phase", None)
    assert command(RELEASE, "--target=litert", "--data.eval_clips=1") == 0
    said = capsys.readouterr().out
    runtimes = {verdict.file: verdict.runtime for verdict in RUN.verdicts}
    assert runtimes == {
        "w8a8/litert_32x48.tflite": "litert",
        "w8a8/model.onnx": "openvino",
        "w8a8/model_onnxruntime.onnx": "onnxruntime",
    }
    assert len({verdict.difference for verdict in RUN.verdicts}) == 3
    for verdict in RUN.verdicts:
        assert verdict.sha256 == hashlib.sha256(Path("run", verdict.file).read_bytes()).hexdigest()
        assert verdict.timing.runtime.startswith(verdict.runtime)
        assert verdict.file in said
        assert verdict.file in RUN.report.read_text()


@pytest.mark.usefixtures("_no_speed")
def test_held_out_videos_are_scored_once_and_compare_shows_it(command, capsys):
    write_evaluation(Path("clips/evaluation"))
    assert command(RELEASE) == 0
    assert command("quantize --data clips --output simulated") == 0
    assert RUN.run.rows[-1].held_out is None
    assert RUN.verdicts[0].clips[0].name == "held_out/tall"
    assert QuantizeResult(Path("simulated")).run.rows[-1].held_out is not None
    capsys.readouterr()
    assert execute("compare run simulated") == 0
    assert "run/w8a8/model.onnx" in capsys.readouterr().out


@pytest.mark.usefixtures("_no_speed")
def test_a_failed_limit_has_its_own_status_and_keeps_the_files(command, capsys):
    assert command(RELEASE, "--max_difference=0.001") == 3
    said = capsys.readouterr()
    assert "w8a8/model.onnx failed" in said.err
    worst = RUN.verdicts[0].worst_clip.name
    assert re.search(f"failed .*w8a8/model.onnx has a mean .*{worst}.*\ntry ", said.out, re.DOTALL)
    assert (RUN.passed, RUN.smallest) == (False, None)
    assert ">fail<" in RUN.report.read_text()
    written = RUN.models["W8A8"].stat().st_mtime_ns
    assert command(RELEASE, "--max_difference=1000") == 0
    assert (RUN.passed, RUN.smallest) == (True, "W8A8")
    assert ">fail<" not in RUN.report.read_text()
    assert RUN.models["W8A8"].stat().st_mtime_ns == written


@pytest.mark.usefixtures("_no_speed")
def test_the_search_goes_upward_and_ends_with_the_first_that_passes():
    bits = {"W8A8": None, "W2A8_mixed": {"model.qconfig.small_layers": 0.5}, "W2A8": None}
    Path("mine.yaml").write_text(yaml.safe_dump({"bits": bits, "rows": {"biq": ROWS["biq"]}}))

    def search(limit):
        options = {f"data.{name}": value for name, value in SMALL.items()}
        settings = {"recipe": "mine.yaml", "export": True, "max_difference": limit}
        return quantize("clips", "run", "tiny", "tiny.pth", options=options, **settings)

    result = search(1000.0)
    assert (result.smallest, [*result.checkpoints]) == ("W2A8", ["W2A8"])
    assert not Path("run/w8a8").exists()
    assert "as large as with 4-bit weights" in str(result)

    result = search(0.001)
    assert (result.passed, [*result.checkpoints]) == (False, ["W2A8", "W2A8_mixed", "W8A8"])
    assert "mixed" in result.run.final["W2A8_mixed"].bits
    assert "failed      w8a8/model.onnx" in str(result), "the closest"
    *others, best = (0.001 * verdict.excess for verdict in result.verdicts)
    result = search((best + min(others)) / 2)
    assert [verdict.passed for verdict in result.verdicts] == [False, False, True]
    assert f"--model {Path('run/w8a8')}" in str(result)


@pytest.mark.usefixtures("_no_speed")
def test_smaller_bits_that_pass_leave_the_finished_bits_in_the_run(command, monkeypatch):
    monkeypatch.setattr("ptq4vm.pipeline.release_job.write_report", lambda *_: None)
    assert command("quantize --data clips --output run") == 0
    assert command(RELEASE, "--bits=[W4A8,W6A6,W8A8]", "--max_difference=10000") == 0
    assert (RUN.smallest, [*RUN.checkpoints]) == ("W4A8", ["W4A8", "W8A8"])
    assert len([*Path("run/w8a8").rglob("run.json")]) == 1


@pytest.mark.usefixtures("_no_speed")
def test_a_run_shows_only_what_belongs_to_its_fit(command, capsys):
    assert command(RELEASE) == 0
    (verdict,) = RUN.verdicts
    RUN.models["W8A8"].unlink()
    assert not RUN.verdicts
    assert command(RELEASE) == 0
    assert RUN.verdicts[0].difference == verdict.difference

    assert command("quantize --output other --bits W4A8") == 0
    shutil.copyfile("other/w4a8/quantized.safetensors", RUN.checkpoints["W8A8"])
    assert command(RELEASE) == 2
    assert "is not the model of its fit" in " ".join(capsys.readouterr().err.split())

    shutil.rmtree("run/w8a8/biq")
    before = contents(RUN.folder)
    assert command(RELEASE, "--data.seed=1") == 2
    assert contents(RUN.folder) == before

    Path("run/w8a8/quantized.safetensors").unlink()
    assert command(RELEASE, "--data.seed=1") == 0
    assert RUN.verdicts[0].model != verdict.model


def test_evaluate_and_the_report_judge_the_files_of_a_fit(command, capsys):
    assert command("fit --config fit/biq_w8a8.yaml --data.root clips --data.eval_clips 2") == 0
    (fit,) = Path("runs").glob("*/*/version_0")
    assert execute("export", fit) == execute("export --target onnxruntime --size 32x48", fit) == 0
    files = sorted(fit.glob("*.onnx"))
    evaluate = "evaluate --data clips --frames 2 --json scores.json"
    capsys.readouterr()
    assert execute(evaluate, *files, "--max_difference=0.001") == 3
    assert capsys.readouterr().out.count("\nheld_out/wide") == 2
    content = json.loads(Path("scores.json").read_text())
    every, one = content["meta"]["verdicts"]
    assert [clip["size"] for clip in every["clips"]] == [[48, 32], [64, 576]]
    assert [clip["size"] for clip in one["clips"]] == [[32, 48], [32, 48]]
    assert (one["runtime_version"], one["passed"]) == (version("onnxruntime"), False)
    assert [row["cost"]["bit_operations"] is None for row in content["rows"]] == [True, False]
    rows = [run.rows[0] for run in read_evaluations(Path("scores.json"))]
    assert [row.noise_ratio for row in rows] == [every["difference"], one["difference"]]
    assert execute("compare scores.json --csv table.csv") == 0
    assert all(str(file) in Path("table.csv").read_text() for file in files)
    assert execute(evaluate, files[1], "--max_difference=1000", "--max_worst_clip=0.001") == 3
    options = "--max_difference=1000", "--alpha=mattes", "--scoring=png8"
    assert execute(evaluate, files[1], *options) == 0
    assert json.loads(Path("scores.json").read_text())["meta"]["scoring"] is None
    assert len([*Path("mattes").rglob("*.png")]) == 4

    assert execute("evaluate --data clips/a", files[0]) == 0
    assert "includes 1 calibration clip" in capsys.readouterr().out

    assert execute("report", fit) == 0
    verdicts = QuantizeResult(fit).verdicts
    assert [verdict.file for verdict in verdicts] == [file.name for file in files]
    assert execute("evaluate --data clips --json scores.json", files[1]) == 0
    (one,) = json.loads(Path("scores.json").read_text())["meta"]["verdicts"]
    assert verdicts[1].difference == pytest.approx(one["difference"], rel=1e-3)
    assert verdicts[1].timing.size == (32, 48)
    assert "model_32x48.onnx, clip by clip" in (fit / "report.html").read_text()

    assert "must be exported files" in refused(capsys, evaluate, fit, "--max_difference=1")
    assert "positive" in refused(capsys, evaluate, files[0], "--max_difference=-1")
    assert "4096" in refused(capsys, evaluate, files[0], "--threads=4097")


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("--target [openvino,openvino]", "each once"),
        ("--target [openvino,tensorrt]", "calibration of its own"),
        ("--target litert --bits [W8A8,W4A4]", "activations of 8 bits"),
        ("--max_difference 0", "positive"),
        ("--max_worst_clip 0", "positive"),
        ("--max_worst_clip 1 --export false", "is for exported models"),
        ("--data clips/a --max_difference 1", "no held-out clip"),
        ("--max_difference 1 --export false", "is for exported models"),
        ("--bits W4A8_mine", "no bits named"),
        ("--recipe smallest --model.qconfig.bits W4A8", "Choose with --bits"),
    ],
)
def test_impossible_releases_are_refused_before_the_fit(command, capsys, options, cause):
    assert command(f"{RELEASE} {options}") == 2
    assert cause in " ".join(capsys.readouterr().err.split())
    assert not Path("run").exists()


@pytest.mark.parametrize("name", ["w8a8/model.onnx", "report.html"])
@pytest.mark.usefixtures("_no_speed")
def test_a_file_of_the_user_in_a_run_stays_with_advice_that_works(command, capsys, name):
    assert command("quantize --data clips --output run --export false") == 0
    Path("run", name).write_text("mine")
    assert command(RELEASE) == 2
    said = " ".join(capsys.readouterr().err.split())
    assert "Move or remove it" in said
    assert "--overwrite" not in said
    assert Path("run", name).read_text() == "mine"


def pictures(page):
    return json.loads(re.search(r'id="pictures">(.*?)</script>', page.read_text(), re.DOTALL)[1])


def test_one_command_releases_an_existing_fit(command, capsys):
    assert command("fit --config fit/biq_w8a8.yaml --data.root clips --data.eval_clips 2") == 0
    (fit,) = Path("runs").glob("*/*/version_0")
    assert execute("export --target onnxruntime", fit) == execute("report", fit) == 0
    result = QuantizeResult(fit)
    (before,) = result.verdicts
    assert (before.file, before.runtime) == ("model.onnx", "onnxruntime")

    release = "release runs --target [openvino,litert]"
    assert execute(release, "--max_difference=1000", "--max_worst_clip=0.001") == 3
    assert "try " in capsys.readouterr().out
    verdicts = {verdict.file: verdict for verdict in result.verdicts}
    assert {name: (verdict.runtime, verdict.passed) for name, verdict in verdicts.items()} == {
        "model.onnx": ("openvino", False),
        "litert_32x48.tflite": ("litert", False),
        "model_onnxruntime.onnx": ("onnxruntime", None),
    }
    assert verdicts["model_onnxruntime.onnx"].clips == before.clips
    assert all(verdict.timing.ms > 0 for verdict in verdicts.values())

    leading = max(verdicts.values(), key=lambda verdict: verdict.excess)
    assert f"Failed: {leading.file}" in result.report.read_text()
    worst, shown = leading.failures[0].clip, pictures(result.report)[0]
    assert (shown["name"], shown["models"]) == (worst.name, [leading.file])
    assert shown["frames"][0]["frame"] == worst.worst_frame

    assert execute("release runs --max_difference 1000") == 0
    assert (result.passed, result.models) == (True, {"W8A8": fit / "model.onnx"})
    assert shown["frames"][0]["composites"].keys() == {leading.file}
    sizes = {clip["name"]: clip["frames"][0]["size"] for clip in pictures(result.report)}
    assert sizes == {"held_out/wide": [64, 576], "held_out/tall": [48, 32]}


@pytest.fixture
def fit(command, _no_speed):
    """Return the result of a fit, which scores only two frames of each clip itself."""
    assert command("fit --config fit/biq_w8a8.yaml --data.root clips --data.eval_clips null") == 0
    (folder,) = Path("runs").glob("*/*/version_0")
    return QuantizeResult(folder)


def judged_frames(result):
    return {clip.name: clip.frames for clip in result.verdicts[0].clips}


def test_release_and_evaluate_judge_the_same_frames_of_the_present_clips(fit, capsys):
    assert execute("release runs") == 0
    write_all(Path("clips/held_out/long"), shot(3, 64, 32, 48))
    assert execute("release runs") == 0
    assert judged_frames(fit) == {"held_out/long": 60, "held_out/tall": 3, "held_out/wide": 3}
    assert "3 clips, 66 of 70 frames" in capsys.readouterr().out
    assert execute("evaluate --data clips --json scores.json", fit.models["W8A8"]) == 0
    (evaluated,) = json.loads(Path("scores.json").read_text())["meta"]["verdicts"]
    assert evaluated["difference"] == pytest.approx(fit.verdicts[0].difference)

    assert execute("release runs --frames 5") == execute("report runs") == 0
    assert judged_frames(fit)["held_out/long"] == 5
    before = fit.verdicts[0].clips
    write_all(Path("clips/held_out/long"), shot(4, 64, 32, 48))  # other frames of the same names
    assert execute("report runs") == 0
    assert fit.verdicts[0].clips[0] != before[0]
    assert fit.verdicts[0].clips[1:] == before[1:]
    assert "frames from 1" in refused(capsys, "release runs --frames 0")


def test_a_failure_stays_on_record_and_a_passed_result_names_a_passed_file(fit, capsys):
    assert execute("release runs --max_difference 0.001") == 3
    assert not capsys.readouterr().out.splitlines()[-1].startswith("next")
    write_all(Path("clips/held_out/more"), shot(3, 3, 32, 48))
    assert execute("release runs --max_difference 1000 --target onnxruntime") == 0
    assert "--model runs" in (next_step := capsys.readouterr().out.splitlines()[-1])
    assert "model_onnxruntime.onnx" in next_step
    assert execute("report runs") == 0
    results = {verdict.file: verdict.passed for verdict in fit.verdicts}
    assert results == {"model.onnx": False, "model_onnxruntime.onnx": True}
    assert (fit.passed, fit.models) == (True, {"W8A8": fit.folder / "model_onnxruntime.onnx"})
    assert "Passed: model_onnxruntime.onnx<" in fit.report.read_text()
    assert execute("release runs") == 3, "a release without a limit lifts none"


def test_a_release_takes_other_clips_and_a_report_keeps_them(fit, capsys):
    write_all(Path("calls/anna"), shot(5, 4, 40, 56))
    assert execute("release runs --data calls --max_difference 1000") == 0
    assert execute("report runs") == 0
    assert judged_frames(fit) == {"calls/anna": 4}
    assert [clip["name"] for clip in pictures(fit.report)] == ["calls/anna"]
    assert str(Path.cwd()) not in (fit.folder / "judged.json").read_text()
    assert "was calibrated on 1 of" in refused(capsys, "release runs --data clips/a")
    assert "doesn't exist" in refused(capsys, "release runs --data nowhere")
    assert execute("release runs") == 0
    assert judged_frames(fit).keys() == {"held_out/tall", "held_out/wide"}


def test_a_project_is_released_after_it_has_moved(fit, capsys, monkeypatch):
    Path("elsewhere").mkdir()
    for name in ("clips", "runs", "tiny.pth"):
        Path(name).rename(Path("elsewhere", name))
    monkeypatch.chdir("elsewhere")
    assert execute("release runs --max_difference 1000") == 0
    before = fit.verdicts

    Path("clips").rename("footage"), Path("tiny.pth").rename("moved.pth")
    assert "--weights" in refused(capsys, "release runs")
    assert "--data" in refused(capsys, "release runs --weights moved.pth")
    assert execute("release runs --weights moved.pth --data footage") == 0
    assert execute("report runs") == 0
    assert fit.verdicts == before
    assert len(pictures(fit.report)) == 2


@pytest.mark.usefixtures("_no_speed")
@pytest.mark.parametrize("is_traced", [False, True])
def test_a_release_takes_the_float_model_in_memory(is_traced):
    def make():
        if not is_traced:
            return tiny.TinyMatting().eval()
        layers = nn.Conv2d(3, 4, 3, padding=1), nn.ReLU(), nn.Conv2d(4, 1, 1), nn.Sigmoid()
        return from_module(nn.Sequential(*layers).eval(), (32, 48), name="in_memory")

    other, network = make(), make()
    quantize("clips", "run", network, options={f"data.{key}": x for key, x in SMALL.items()})
    with pytest.raises(PTQ4VMError, match="weights=network"):
        release_run("run")
    with pytest.raises(PTQ4VMError, match="other weights"):
        release_run("run", weights=other)
    result = release_run("run", weights=network, max_difference=10000)
    assert result.passed
    assert result.models["W8A8"].is_file()
    assert pictures(result.report)


def test_a_release_replaces_faulty_files_and_moves_those_of_another_model(fit, command):
    assert (
        execute(
            "export --target onnxruntime --out", fit.folder / "model_onnxruntime.onnx", fit.folder
        )
        == 0
    )
    assert execute("release runs --max_difference 1000") == 0
    paths = sorted(fit.folder.glob("*.onnx"))
    for path in paths:
        model = onnx.load(path)
        description = stored_description(model)
        del description["safe_in_16_bits"]
        save_graph(model, path, description)
    save_graph(model, fit.folder / "earlier.onnx", description | {"model": "0123"})
    assert execute("release runs") == 0
    assert [stored_description(onnx.load(path))["safe_in_16_bits"] for path in paths] == [True] * 2
    assert sorted(fit.folder.glob("*.onnx")) == paths
    assert (fit.folder / "former/0123/earlier.onnx").is_file()


@pytest.mark.parametrize("again", [RELEASE + " --max_difference 1000", "report run"])
@pytest.mark.usefixtures("_no_speed")
def test_a_verdict_of_another_runtime_version_or_cpu_is_made_again(command, again):
    assert command(RELEASE, "--max_difference=1000") == 0
    (verdict,) = RUN.verdicts
    written, path = RUN.models["W8A8"].stat().st_mtime_ns, Path("run/w8a8/verdict.json")
    for key in ("runtime_version", "cpu", "cpu_name", "footage"):
        content = json.loads(path.read_text())
        content["files"][0][key] = "another"
        path.write_text(json.dumps(content))
        assert (execute if again == "report run" else command)(again) == 0
        assert RUN.verdicts == [verdict]
    assert RUN.models["W8A8"].stat().st_mtime_ns == written


@pytest.mark.usefixtures("_no_speed")
def test_a_verdict_of_version_0_11_stays_next_to_a_new_one(command):
    assert command(RELEASE) == 0
    model = onnx.load(RUN.models["W8A8"])
    description = stored_description(model)
    del description["model"]
    save_graph(model, RUN.models["W8A8"], description)
    clip = {"name": "held_out/tall", "frames": 2, "size": [48, 32], "difference": 7.0}
    stored = {"format_version": 2, "clips": [clip | {"flicker": None}]}
    Path("run/w8a8/verdict.json").write_text(json.dumps(stored))
    assert execute("export run --size 32x48") == execute("report run") == 0
    old, new = RUN.verdicts
    assert (old.file, old.difference) == ("w8a8/model.onnx", pytest.approx(7))
    assert new.file == "w8a8/model_32x48.onnx"


@pytest.mark.usefixtures("_no_speed")
def test_bits_that_are_stored_alike_are_compared_by_their_bytes(command):
    assert command(RELEASE, "--bits=[W6A6,W8A8]", "--max_difference=10000") == 0
    sizes = {bits: path.stat().st_size for bits, path in RUN.models.items()}
    assert sizes["W8A8"] < sizes["W6A6"]
    assert RUN.smallest == "W8A8"


@pytest.mark.usefixtures("_no_speed")
def test_the_summary_of_wandb_has_the_verdict(command):
    wandb = pytest.importorskip("wandb")
    try:
        assert command(RELEASE, "--config=logger/wandb.yaml", "--max_difference=0.001") == 3
        summary = dict(wandb.run.summary)
    finally:
        end_wandb()
    assert (summary["verdict/passed"], summary["verdict/file"]) == (False, "w8a8/model.onnx")
    assert summary["verdict/difference"] == RUN.verdicts[0].difference
    assert "difference.mean" in summary["verdict/failed_rules"]
    assert "held_out/" not in str([x for key, x in summary.items() if key.startswith("verdict/")])


@pytest.mark.parametrize("option", ["--target", "--bits", "--data.seq_length"])
def test_a_huge_list_is_not_printed_whole(command, capsys, option):
    name = "W8A8" if option == "--bits" else "openvino"
    assert command(RELEASE, option, f"[{','.join([name] * 20_000)}]") == 2
    assert len(capsys.readouterr().err) < 1200
