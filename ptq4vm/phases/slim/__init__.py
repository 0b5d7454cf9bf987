"""The slim decoder: ``slimming.py`` and ``channels.py`` have the method, ``module.py`` the fit."""

from ptq4vm.phases.slim.module import SlimModule as SlimModule
