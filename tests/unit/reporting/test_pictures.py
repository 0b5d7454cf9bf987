import cv2
import numpy as np
import pytest
import torch

from ptq4vm.errors import PTQ4VMError
from ptq4vm.reporting import LayerBar, Strip, draw_sensitivity, draw_strips


def make_strip(height=36, width=64, error=0.5):
    """Create a strip of a disc; its quantized alpha differs by `error` in the right half."""
    y, x = torch.meshgrid(torch.arange(height), torch.arange(width), indexing="ij")
    squared_distance = (y - height / 2) ** 2 + (x - width / 2) ** 2
    alpha = (squared_distance < (height / 3) ** 2).float()[None]
    right_half = x >= width / 2
    return Strip(
        "set/clip, frame 7 of $5",
        src=torch.rand(3, height, width),
        true_alpha=alpha,
        float_alpha=alpha,
        quantized_alpha=(alpha - error * right_half).abs(),
    )


def draw(strips, path, **options):
    draw_strips(strips, path, **options)
    assert [file.name for file in path.parent.iterdir()] == [path.name]
    return cv2.imread(str(path))[..., ::-1].astype(int)


def test_picture_has_a_row_a_frame_and_a_column_a_matte(tmp_path):
    path = tmp_path / "pictures.png"
    picture = draw([make_strip()], path, dpi=50)
    two_rows = draw([make_strip(), make_strip(72)], path, dpi=50)
    without_truth = draw([make_strip()._replace(true_alpha=None)], path, dpi=50)
    height, width, _ = picture.shape
    assert width == pytest.approx(50 * (1.4 + 5 * 3 + 0.9), abs=1)
    assert two_rows.shape[1] == width
    assert two_rows.shape[0] > 2 * height
    assert without_truth.shape == (height, width - 150, 3)
    assert picture.std() > 20


def test_error_is_against_truth_and_else_against_float(tmp_path):
    strip = make_strip()

    def bright(strip):
        """Compute the fraction of pixels in the heat map's maximum color, yellow."""
        picture = draw([strip], tmp_path / "pictures.png", dpi=50)
        return np.mean((picture[..., 0] > 240) & (picture[..., 2] < 200))

    exact = strip._replace(quantized_alpha=strip.float_alpha)
    assert bright(strip) > bright(exact) + 0.02
    # Both alphas are far from the true alpha; without it, they are compared and agree.
    far = exact._replace(true_alpha=1 - exact.float_alpha)
    assert bright(far) > bright(exact) + 0.1
    assert bright(far._replace(true_alpha=None)) < bright(exact) + 0.02


def test_bad_strips(tmp_path):
    strip = make_strip()
    with pytest.raises(PTQ4VMError, match="no frames"):
        draw_strips([], tmp_path / "pictures.png")
    with pytest.raises(PTQ4VMError, match="float_alpha"):
        draw_strips([strip._replace(float_alpha=strip.float_alpha[0])], tmp_path / "pictures.png")
    (tmp_path / "file").touch()
    with pytest.raises(PTQ4VMError, match="Can't write"):
        draw_strips([strip], tmp_path / "file" / "pictures.png")
    assert [file.name for file in tmp_path.iterdir()] == ["file"]


def bars(count, mad=1.0):
    errors = {"W4A4": mad, "W8A8": mad / 10}
    components = ("decoder", "encoder")
    return [LayerBar(f"{components[i % 2]}.layer{i}", errors, errors) for i in range(count)]


@pytest.mark.slow
def test_the_picture_grows_with_the_layers(tmp_path):
    widths = []
    for count in (1, 50):
        draw_sensitivity(bars(count), tmp_path / "bars.png", dpi=50)
        widths.append(cv2.imread(str(tmp_path / "bars.png")).shape[1])
    assert widths[0] < widths[1]
    assert [path.name for path in tmp_path.iterdir()] == ["bars.png"]


def test_layers_that_move_nothing_can_be_drawn(tmp_path):
    draw_sensitivity(bars(3, mad=0.0), tmp_path / "bars.png")
    assert (tmp_path / "bars.png").is_file()


@pytest.mark.parametrize("layers", [[], [LayerBar("a", {}, {})]])
def test_nothing_to_draw_is_refused(tmp_path, layers):
    with pytest.raises(PTQ4VMError, match="no measured layers"):
        draw_sensitivity(layers, tmp_path / "bars.png")
