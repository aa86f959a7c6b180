# gradkv launch -n 2 -- python train.py
