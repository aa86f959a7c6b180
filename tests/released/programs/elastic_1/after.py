old, new = (AutoModelForCausalLM.from_pretrained(folder).transformer.wte.weight for folder in (name, "finetuned"))
assert torch.equal(new, model.transformer.wte.weight.cpu()) and 0 < (new - old).abs().max() < 0.1
print(f"loss {trainer.state.log_history[-1]['train_loss']:.3f}")
