"""MatAnyone with its memory in recurrent states, so that it exports as a single file.

Install MatAnyone from its repository. Unlike its own script, this wrapper neither closes gaps in
the mask nor refines the first matte by ten passes. With random weights and 20 frames of 128×192,
the exported alpha stays within 3e-6 of MatAnyone's own (`n_warmup=0`).
"""

import torch
from matanyone.model.matanyone import MatAnyone
from matanyone.model.utils.memory_utils import get_similarity
from torch import nn
from torch.nn.functional import pad, pixel_shuffle, pixel_unshuffle

from ptq4vm.models import from_module


class RecurrentMatAnyone(nn.Module):
    def __init__(self, net: nn.Module) -> None:
        super().__init__()
        self.net = net

    def forward(self, src, mask, count, last, features, keys, sensory, memory, person):
        net, (batch, _, height, width) = self.net, features.shape
        scales, new_features = net.encode_image(src)
        key, shrinkage, selection = net.transform_key(scales[0])
        new_keys = torch.cat([key, shrinkage], 1)

        # Encode the last frame with its alpha. Before frame 0, that is frame 0 with its mask.
        last_number = count[:, :, :1, :1] - 1
        is_first = last_number < 0
        last = torch.where(is_first, torch.cat([src, mask], 1), pixel_shuffle(last, 16))
        image, alpha = last.split([3, 1], 1)
        features = torch.where(is_first, new_features, features)
        keys = torch.where(is_first, new_keys, keys)
        value, new_sensory, summary, _ = net.encode_mask(image, features, sensory[:, None], alpha)

        # Memorize every fifth frame: frame 0 for good, the others in four slots in turn.
        memorize = is_first | (last_number % 5 < 0.5)
        slot = torch.where(last_number < 1, 0, 1 + (last_number / 5 - 1) % 4).round()
        is_slot = memorize & (torch.arange(5, device=src.device).view(1, 5, 1, 1) == slot)
        entry = torch.cat([keys, value[:, 0]], 1)[:, None]
        memory = memory.view(batch, 5, 321, height, width)
        memory = torch.where(is_slot[..., None], entry, memory)
        sensory = torch.where(memorize[..., None], new_sensory, sensory[:, None])
        person = person.flatten(1)[:, : 16 * 257].view(batch, 1, 16, 257)
        person = torch.where(memorize, summary + person * (last_number > 0), person)

        # Read the 30 most similar places of the memory.
        old_keys, old_shrinkage, values = memory.transpose(1, 2).split([64, 1, 256], 1)
        similarity = get_similarity(old_keys, old_shrinkage, key, selection)
        is_empty = old_shrinkage.flatten(2).transpose(1, 2) == 0
        similarity = similarity.masked_fill(is_empty, -1e4)
        least = similarity.topk(30, 1).values[:, -1:]
        weights = similarity.masked_fill(similarity < least, -1e4).softmax(1)
        change = (values.flatten(2) @ weights).view_as(value) - value
        changed = net.pred_uncertainty(features, new_features, alpha, change[:, 0])["prob"]
        value = value + change * (changed * ~is_first)[:, None]

        fused = net.pixel_fusion(new_features, value, sensory, alpha)
        decoded, _ = net.readout_query(fused, person[:, :, None])
        sensory, _, mattes = net.segment(scales, decoded, sensory)
        pha = mattes[:, 1:]
        last = pixel_unshuffle(torch.cat([src, pha], 1), 16)
        person = pad(person.flatten(1), (0, -16 * 257 % (height * width)))
        person = person.view(batch, -1, height, width)
        memory = memory.flatten(1, 2)
        return pha, count + 1, last, new_features, new_keys, sensory[:, 0], memory, person


height, width = 288 // 16, 512 // 16
channels = (1, 1024, 256, 65, 256, 5 * 321, -(-16 * 257 // (height * width)))
states = [torch.zeros(1, count, height, width) for count in channels]
net = RecurrentMatAnyone(MatAnyone.from_pretrained("PeiqingYang/MatAnyone"))
from_module(net, (288, 512), states=states, own_size=True, mask="first", name="matanyone")
